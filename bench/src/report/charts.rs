//! Bar and line charts as SVG, drawn with plotters. Scope: one chart per call.
//! Invariants: linear bars start at 0, and a title says when they are logarithmic. A chart without values is `None`.
//! Not here: which figures are shown (the parent).

use std::error::Error;

use plotters::coord::Shift;
use plotters::element::DashedPathElement;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

const WIDTH: u32 = 960;
const ROW: u32 = 24;
/// Labels are cut to fit their column.
const LABEL_CHARS: usize = 42;
/// Beyond this ratio of largest to smallest value, a linear axis would hide the smallest bar.
const LINEAR_MAX: f64 = 100.0;

const COLOURS: [RGBColor; 8] = [
    RGBColor(47, 111, 171),
    RGBColor(217, 130, 43),
    RGBColor(61, 153, 112),
    RGBColor(160, 82, 125),
    RGBColor(125, 107, 93),
    RGBColor(91, 176, 201),
    RGBColor(194, 168, 62),
    RGBColor(90, 95, 191),
];
const GRID: RGBColor = RGBColor(228, 231, 235);
const FONT: (&str, u32) = ("sans-serif", 14);
const TITLE_FONT: (&str, u32) = ("sans-serif", 18);

type Canvas<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// One bar.
#[derive(Debug, Clone, Default)]
pub(crate) struct Bar {
    pub label: String,
    pub value: f64,
    /// Ends of the whisker.
    pub range: Option<(f64, f64)>,
    /// A marker on the bar's row, such as a limit.
    pub mark: Option<f64>,
    /// Text after the bar.
    pub note: String,
    /// Number of its colour.
    pub colour: usize,
}

/// A line with its points.
#[derive(Debug, Clone)]
pub(crate) struct Curve {
    pub label: String,
    pub points: Vec<(f64, f64)>,
    pub dashed: bool,
    pub colour: usize,
}

/// A label, cut in its middle when it is too long.
fn short(label: &str) -> String {
    let chars: Vec<char> = label.chars().collect();
    if chars.len() <= LABEL_CHARS {
        return label.to_owned();
    }
    let half = LABEL_CHARS / 2 - 1;
    let (front, back) = (&chars[..half], &chars[chars.len() - half..]);
    format!("{}…{}", front.iter().collect::<String>(), back.iter().collect::<String>())
}

/// Formats a value with a readable number of digits.
#[must_use]
pub(crate) fn figure(value: f64) -> String {
    let digits = match value.abs() {
        v if v >= 100.0 => 0,
        v if v >= 10.0 => 1,
        v if v >= 1.0 => 2,
        0.0 => 0,
        _ => 3,
    };
    let text = format!("{value:.digits$}");
    let (whole, rest) =
        text.split_once('.').map_or((text.as_str(), None), |(whole, rest)| (whole, Some(rest)));
    let (sign, whole) = whole.strip_prefix('-').map_or(("", whole), |whole| ("-", whole));
    let mut grouped = String::new();
    for (index, digit) in whole.chars().enumerate() {
        if index > 0 && (whole.len() - index).is_multiple_of(3) {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    rest.map_or(format!("{sign}{grouped}"), |rest| format!("{sign}{grouped}.{rest}"))
}

fn render(height: u32, draw: impl FnOnce(&Canvas<'_>) -> Result<(), Box<dyn Error>>) -> Option<String> {
    let mut svg = String::new();
    // Dropping the backend closes the document. Drawing into a string has no I/O to fail.
    let canvas = SVGBackend::with_string(&mut svg, (WIDTH, height)).into_drawing_area();
    canvas.fill(&WHITE).ok()?;
    draw(&canvas).ok()?;
    drop(canvas);
    // plotters escapes markup, but passes control characters through.
    Some(svg.replace(|c: char| c.is_control() && c != '\n', "?"))
}

/// One horizontal bar per row, with a dashed line at `reference`. With `powers`, values that are far apart get a
/// logarithmic axis.
#[must_use]
pub(crate) fn bars(
    (title, unit): (&str, &str),
    bars: &[Bar],
    reference: Option<(f64, &str)>,
    powers: bool,
) -> Option<String> {
    let end = |bar: &Bar| bar.range.map_or(0.0, |(_, max)| max).max(bar.value).max(bar.mark.unwrap_or(0.0));
    let max = bars.iter().map(end).chain(reference.map(|(value, _)| value)).fold(0.0, f64::max);
    if bars.is_empty() || !(max.is_finite() && max > 0.0) {
        return None;
    }
    let starts = bars.iter().map(|bar| bar.range.map_or(bar.value, |(min, _)| min));
    let min = starts.filter(|value| *value > 0.0).fold(max, f64::min);
    // The axis holds exponents, so that both scales share one chart type.
    let log = powers && max / min >= LINEAR_MAX;
    let (low, high) = if log { (min.log10().floor(), max.log10().ceil()) } else { (0.0, max) };
    let x = |value: f64| if log { value.log10().max(low) } else { value };
    let rows = bars.len() as f64;
    render(ROW * bars.len() as u32 + 90, |canvas| {
        let mut chart = ChartBuilder::on(canvas)
            .caption(format!("{title} ({unit}{})", if log { ", log scale" } else { "" }), TITLE_FONT)
            .margin(10)
            .margin_left(270)
            .margin_right(220)
            .x_label_area_size(30)
            .build_cartesian_2d(low..high, 0.0..rows)?;
        let ticks = if log { (high - low) as usize + 1 } else { 7 };
        let tick = |at: &f64| figure(if log { 10_f64.powf(*at) } else { *at });
        let mut mesh = chart.configure_mesh();
        mesh.disable_y_mesh().max_light_lines(0).bold_line_style(GRID).label_style(FONT);
        mesh.x_labels(ticks).x_label_formatter(&tick).draw()?;
        let area = chart.plotting_area();
        // Labels lie outside the plotting area, where chart coordinates would be clamped.
        let write = |text: &str, at: (f64, f64), side| {
            let (x, y) = area.map_coordinate(&at);
            let x = if matches!(side, HPos::Left) { x + 8 } else { x - 8 };
            canvas.draw_text(text, &TextStyle::from(FONT).pos(Pos::new(side, VPos::Center)), (x, y))
        };
        for (index, bar) in bars.iter().enumerate() {
            let y = rows - index as f64 - 0.5;
            let colour = COLOURS[bar.colour % COLOURS.len()];
            area.draw(&Rectangle::new([(low, y - 0.35), (x(bar.value), y + 0.35)], colour.filled()))?;
            if let Some((min, max)) = bar.range.filter(|(min, max)| min < max) {
                area.draw(&ErrorBar::new_horizontal(y, x(min), x(bar.value), x(max), BLACK.filled(), 6))?;
            }
            if let Some(mark) = bar.mark {
                area.draw(&PathElement::new(
                    [(x(mark), y - 0.45), (x(mark), y + 0.45)],
                    RED.stroke_width(2),
                ))?;
            }
            write(&short(&bar.label), (low, y), HPos::Right)?;
            write(
                &if bar.note.is_empty() { figure(bar.value) } else { bar.note.clone() },
                (x(end(bar)), y),
                HPos::Left,
            )?;
        }
        if let Some((value, label)) = reference {
            area.draw(&DashedPathElement::new(
                [(x(value), 0.0), (x(value), rows)],
                6,
                4,
                RED.stroke_width(2),
            ))?;
            write(label, (x(value), rows + 0.1), HPos::Left)?;
        }
        Ok(())
    })
}

/// How the horizontal axis is divided.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Across {
    /// Quantiles, with the same width for each further nine.
    Quantiles,
    /// From 0.
    Linear,
}

/// Lines on a logarithmic vertical axis.
#[must_use]
pub(crate) fn curves(title: &str, units: (&str, &str), across: Across, curves: &[Curve]) -> Option<String> {
    let quantiles = across == Across::Quantiles;
    let place = |&(x, y): &(f64, f64)| {
        (y > 0.0 && y.is_finite()).then(|| (if quantiles { -(1.0 - x).max(1e-9).log10() } else { x }, y))
    };
    let points = || curves.iter().flat_map(|curve| &curve.points).filter_map(place);
    let last = points().map(|(x, _)| x).reduce(f64::max).filter(|last| *last > 0.0)?;
    let bottom = 10_f64.powf(points().map(|(_, y)| y).reduce(f64::min)?.log10().floor());
    let top = points().map(|(_, y)| 2.0 * y).fold(10.0 * bottom, f64::max);
    render(420, |canvas| {
        let mut chart = ChartBuilder::on(canvas)
            .caption(format!("{title} ({})", units.1), TITLE_FONT)
            .margin(10)
            .margin_right(40)
            .x_label_area_size(45)
            .y_label_area_size(70)
            .build_cartesian_2d(0.0..last, (bottom..top).log_scale())?;
        let tick = |at: &f64| {
            if quantiles { format!("p{}", figure_percent(1.0 - 10_f64.powf(-at))) } else { figure(*at) }
        };
        let mut mesh = chart.configure_mesh();
        mesh.max_light_lines(0).bold_line_style(GRID).label_style(FONT).x_desc(units.0);
        mesh.x_labels(if quantiles { last as usize + 1 } else { 8 }).x_label_formatter(&tick);
        mesh.y_labels(8).y_label_formatter(&|at| figure(*at)).draw()?;
        for curve in curves {
            let style = COLOURS[curve.colour % COLOURS.len()].stroke_width(2);
            let line: Vec<_> = curve.points.iter().filter_map(place).collect();
            let dash = if curve.dashed { 5 } else { WIDTH };
            chart.draw_series(line.iter().map(|point| Circle::new(*point, 3, style.filled())))?;
            let series = chart.draw_series([DashedPathElement::new(
                line,
                dash,
                4 * u32::from(curve.dashed),
                style,
            )])?;
            series
                .label(short(&curve.label))
                .legend(move |(x, y)| DashedPathElement::new([(x, y), (x + 22, y)], dash, 4, style));
        }
        let mut legend = chart.configure_series_labels();
        Ok(legend
            .position(SeriesLabelPosition::LowerRight)
            .background_style(WHITE.mix(0.8))
            .label_font(FONT)
            .draw()?)
    })
}

/// Formats 0.999 as `99.9`.
fn figure_percent(quantile: f64) -> String {
    let text = format!("{:.3}", quantile * 100.0);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bar(label: &str, value: f64) -> Bar {
        Bar { label: label.to_owned(), value, range: Some((value * 0.9, value * 1.1)), ..Bar::default() }
    }

    #[test]
    fn figures_have_the_digits_one_reads() {
        for (value, text) in [
            (0.0, "0"),
            (0.312_7, "0.313"),
            (2.345, "2.35"),
            (23.45, "23.4"),
            (1_234.5, "1,234"),
            (1_234_567.0, "1,234,567"),
            (-1_000.0, "-1,000"),
        ] {
            assert_eq!(figure(value), text, "{value}");
        }
    }

    #[test]
    fn a_chart_of_nothing_is_none() {
        assert!(bars(("t", "u"), &[], None, true).is_none());
        assert!(bars(("t", "u"), &[bar("a", 0.0)], None, true).is_none());
        assert!(curves("t", ("x", "y"), Across::Linear, &[]).is_none());
        let flat = Curve { label: "a".into(), points: vec![(0.0, 0.0)], dashed: false, colour: 0 };
        assert!(curves("t", ("x", "y"), Across::Quantiles, &[flat]).is_none());
    }

    #[test]
    fn bars_that_are_far_apart_go_in_powers_of_ten() {
        let far = [bar("a", 0.4), bar("b", 555.0), bar("c", 0.0)];
        let picture = bars(("t", "u"), &far, None, true).unwrap();
        assert!(picture.contains("\n0.100\n") && picture.contains("\n1,000\n"), "{picture}");
        assert!(bars(("t", "u"), &far, None, true).unwrap().contains("t (u, log scale)"));
        assert!(bars(("t", "u"), &far, None, false).unwrap().contains("t (u)"));
        assert!(bars(("t", "u"), &[bar("a", 60.0), bar("b", 555.0)], None, true).unwrap().contains("t (u)"));
    }

    #[test]
    fn bars_are_as_long_as_their_values() {
        let picture =
            bars(("t", "u"), &[bar("a", 100.0), bar("b", 50.0)], Some((110.0, "disk")), true).unwrap();
        let widths: Vec<f64> = picture
            .split("<rect ")
            .skip(2)
            .map(|part| part.split("width=\"").nth(1).unwrap().split('"').next().unwrap().parse().unwrap())
            .collect();
        assert!((widths[0] - 2.0 * widths[1]).abs() <= 2.0, "{widths:?}");
        assert!(picture.contains("disk"));
    }

    #[test]
    fn a_long_label_is_cut_in_its_middle() {
        let label = "a".repeat(30) + &"b".repeat(30);
        let cut = short(&label);
        assert!(cut.chars().count() <= LABEL_CHARS && cut.starts_with("aaa") && cut.ends_with("bbb"));
    }
}
