//! Checks a machine before anything is measured on it. Scope: taken once per run; every result carries one.
//! Owns: the order of the checks, and which findings forbid a result.
//! Invariants: what cannot be read is absent, never a guess; each check ends within seconds and removes its files.
//! Not here: the checks shared with the broker and `felix doctor` (`felix_runtime::probe`), measuring (`load`).

mod bandwidth;
mod disk;
mod host;
mod noise;
mod path;

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use felix_runtime::probe::{self, Facts, Needs, Severity, tuning};
use felix_runtime::udp::BufferSizes;
use serde::{Deserialize, Serialize};

use crate::machine::Machine;
use crate::raw_disk::RawError;

pub(crate) use bandwidth::{Drain, bandwidth};
pub(crate) use disk::{Qualification, requalify};
pub(crate) use host::Host;
pub(crate) use noise::{CpuNoise, spin};
pub(crate) use path::{Echo, PathProbe, SizeProbe, probe as probe_path};

const OPEN_FILES: u64 = 4_096;
/// A CPU is too noisy to measure on if other processes take more than this share of a spin.
const NOISE_PERCENT_MAX: f64 = 2.0;

/// What to check.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PreflightPlan {
    /// The CPUs of the servers and the load. Each is tested with a spin.
    pub cpus: Vec<usize>,
    /// How many of those CPUs the server uses.
    pub server_cores: u16,
    /// The largest datagram that is going to be tried.
    pub mtu: u16,
    /// The address that servers are reached at.
    pub address: IpAddr,
    /// The directory that will hold the logs. Without one, no disk is checked.
    pub disk: Option<PathBuf>,
    /// How long each CPU is spun on.
    pub spin: Duration,
    /// How long each row of the disk's table is measured.
    pub disk_row: Duration,
}

/// Why the preflight failed, which prevents a result.
#[derive(Debug, thiserror::Error)]
pub enum PreflightError {
    #[error("the disk test failed: {0}")]
    Disk(#[from] RawError),
    #[error("{dir}: {error}")]
    Folder { dir: PathBuf, error: std::io::Error },
    #[error("{dir} is on {kind}, which is in memory; choose a directory on a disk")]
    InMemory { dir: PathBuf, kind: String },
    #[error("cannot probe the path to {address}: {error}")]
    Path { address: IpAddr, error: std::io::Error },
    /// A broker would not start here.
    #[error("this machine cannot run a broker: {}", .0.join("; "))]
    Unfit(Vec<String>),
}

/// How much a finding matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Weight {
    Note,
    Warning,
    Fatal,
}

/// A problem with the machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remark {
    pub weight: Weight,
    pub what: String,
    pub mend: String,
}

/// The results of the checks.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Preflight {
    pub taken_unix_s: f64,
    pub machine: Machine,
    pub host: Host,
    pub path: PathProbe,
    pub noise: Vec<CpuNoise>,
    pub disk: Option<Qualification>,
    pub remarks: Vec<Remark>,
}

impl Preflight {
    /// Runs the checks. Takes a second, or several with a disk.
    ///
    /// # Errors
    /// The disk or the path could not be checked, or a broker would not start here.
    pub fn take(plan: &PreflightPlan) -> Result<Preflight, PreflightError> {
        let needs = Needs {
            cores: plan.server_cores,
            cpus: plan.cpus.clone(),
            open_files: OPEN_FILES,
            udp_buffers: BufferSizes::default(),
            ipv6: plan.address.is_ipv6(),
            logs: true,
            require_io_uring: false,
        };
        let facts = Facts::read(needs.udp_buffers);
        let mut remarks: Vec<Remark> = probe::evaluate(&facts, &needs).into_iter().map(remark).collect();
        let fatal: Vec<String> =
            remarks.iter().filter(|r| r.weight == Weight::Fatal).map(Remark::line).collect();
        if !fatal.is_empty() {
            return Err(PreflightError::Unfit(fatal));
        }
        let path = path::local(plan.address, plan.mtu)
            .map_err(|error| PreflightError::Path { address: plan.address, error })?;
        let noise: Vec<CpuNoise> = plan.cpus.iter().map(|cpu| noise::spin(*cpu, plan.spin)).collect();
        let disk =
            plan.disk.as_deref().map(|dir| disk::qualify(dir, plan.cpus.first().copied(), plan.disk_row));
        let host = Host::look(&facts);
        remarks.extend(judge(&host, &path, &noise, plan.mtu));
        Ok(Preflight {
            taken_unix_s: crate::measure::unix_s(),
            machine: Machine::look(),
            host,
            path,
            noise,
            disk: disk.transpose()?,
            remarks,
        })
    }

    /// The largest share of a CPU that other processes took during its spin, in percent.
    #[must_use]
    pub fn noise_percent(&self) -> f64 {
        self.noise.iter().map(|cpu| cpu.lost_percent).fold(0.0, f64::max)
    }
}

fn remark(finding: probe::Finding) -> Remark {
    let weight = match finding.severity {
        Severity::Note => Weight::Note,
        Severity::Warning => Weight::Warning,
        Severity::Fatal => Weight::Fatal,
    };
    Remark { weight, what: finding.what, mend: finding.mend }
}

/// Checks that matter for a measurement, but that the broker does not run.
fn judge(host: &Host, path: &PathProbe, noise: &[CpuNoise], mtu: u16) -> Vec<Remark> {
    let clock = host.clock_source.as_deref().and_then(tuning::check_clock_source);
    let mut remarks: Vec<Remark> =
        tuning::check_governors(&host.governors).into_iter().chain(clock).map(remark).collect();
    remarks.extend(narrow_path(mtu, path.largest));
    if !path.gso || !path.gro {
        let what = format!("{} does not work here", if path.gso { "GRO" } else { "GSO" });
        remarks.push(warning(what, "use Linux 5.0 or later, and check `ethtool -k`"));
    }
    remarks.extend(noise.iter().filter_map(CpuNoise::remark));
    remarks
}

pub(crate) fn narrow_path(mtu: u16, largest: u16) -> Option<Remark> {
    let what = format!("datagrams of {mtu} bytes do not arrive; the largest that do are {largest} bytes");
    (largest < mtu)
        .then(|| warning(what, "raise the MTU of every interface on the path, or lower the shape's mtu"))
}

fn warning(what: String, remedy: &str) -> Remark {
    Remark { weight: Weight::Warning, what, mend: remedy.to_owned() }
}

impl CpuNoise {
    /// A warning if the CPU is too busy to measure on.
    #[must_use]
    pub fn remark(&self) -> Option<Remark> {
        let CpuNoise { cpu, lost_percent, worst_gap_us, .. } = self;
        let what = if !self.pinned {
            format!("cannot pin a thread to CPU {cpu}")
        } else if *lost_percent > NOISE_PERCENT_MAX {
            format!("other processes used {lost_percent:.1} % of CPU {cpu} (worst gap {worst_gap_us:.0} us)")
        } else {
            return None;
        };
        Some(warning(what, "stop other processes, or choose another CPU"))
    }
}

impl Remark {
    /// What is wrong and how to fix it.
    #[must_use]
    pub fn line(&self) -> String {
        format!("{}; {}", self.what, self.mend)
    }
}

impl fmt::Display for Preflight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let machine = &self.machine;
        let (code, build) = (machine.code(), &machine.build);
        writeln!(
            f,
            "machine    {} x {}, kernel {}, {code}, {build} build",
            machine.cpus, machine.cpu, machine.kernel
        )?;
        write!(f, "{}", self.host)?;
        write!(f, "{}", self.path)?;
        for cpu in &self.noise {
            writeln!(
                f,
                "noise      CPU {}: {:.2} % used by other processes, worst gap {:.0} us",
                cpu.cpu, cpu.lost_percent, cpu.worst_gap_us
            )?;
        }
        if let Some(disk) = &self.disk {
            write!(f, "{disk}")?;
        }
        for remark in &self.remarks {
            writeln!(f, "{:<10} {}", format!("{:?}", remark.weight).to_lowercase(), remark.line())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(disk: Option<PathBuf>) -> PreflightPlan {
        PreflightPlan {
            cpus: vec![0],
            server_cores: 1,
            mtu: 3_872,
            address: IpAddr::from([127, 0, 0, 1]),
            disk,
            spin: Duration::from_millis(5),
            disk_row: Duration::from_millis(5),
        }
    }

    #[test]
    fn a_preflight_comes_back_from_json_as_it_was() {
        let taken = Preflight::take(&plan(None)).unwrap();
        assert_eq!((taken.noise.len(), taken.path.largest >= 3_872), (1, true), "{taken}");
        let text = serde_json::to_string(&taken).unwrap();
        let again: Preflight = serde_json::from_str(&text).unwrap();
        assert_eq!(again.remarks, taken.remarks);
        assert_eq!(again.path, taken.path);
    }

    #[test]
    fn a_disk_in_memory_is_refused() {
        let folder = tempfile::tempdir_in("/dev/shm").unwrap();
        let error = Preflight::take(&plan(Some(folder.path().to_owned()))).unwrap_err();
        assert!(matches!(error, PreflightError::InMemory { .. }), "{error}");
        let error = Preflight::take(&plan(Some(folder.path().join("nothing")))).unwrap_err();
        assert!(matches!(error, PreflightError::Folder { .. }), "{error}");
    }

    #[test]
    fn what_bends_a_measurement_is_said() {
        let noise = |lost_percent, pinned| CpuNoise {
            cpu: 3,
            pinned,
            seconds: 0.3,
            lost_percent,
            worst_gap_us: 900.0,
        };
        let path = PathProbe { largest: 1_452, gso: true, gro: false, ..PathProbe::default() };
        let host = Host {
            governors: vec!["powersave".into()],
            clock_source: Some("hpet".into()),
            ..Host::default()
        };
        let said: Vec<String> =
            judge(&host, &path, &[noise(9.0, true), noise(0.0, false), noise(0.1, true)], 3_872)
                .iter()
                .map(Remark::line)
                .collect();
        for (line, part) in
            said.iter().zip(["powersave", "hpet", "1452", "GRO", "9.0 % of CPU 3", "cannot pin"])
        {
            assert!(line.contains(part), "{line} does not say {part}");
        }
        assert_eq!(said.len(), 6);
        let fine = PathProbe { largest: 9_000, gso: true, gro: true, ..PathProbe::default() };
        assert!(judge(&Host::default(), &fine, &[noise(0.1, true)], 3_872).is_empty());
    }
}
