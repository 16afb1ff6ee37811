//! Saved runs from the command line: a campaign and its directory, comparing directories, and agents on loopback.
//! Speeds are not checked.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use felix_bench::{APPENDED, Cell, Cluster, Knob, Page, Remote, RunFolder, RunResult, Shape, tries};
use felix_harness::{Process, Signal, signal, wait_for};
use serde_json::Value;

use crate::tool::{assert_fails, command, on_disk, printed};

const TOKEN: &str = "words that only a driver knows";

/// Two cells of half a second, once each.
const SMALL: &str = "name = 'small'\ntrials = 1\nwarmup_s = 0.1\nduration_s = 0.5\nclient_cpu = 0\n";

fn bench(args: &[&str]) -> Output {
    command("").args(args).output().unwrap()
}

/// Runs `text` as a campaign, and returns the directory and result that it produced.
fn run(place: &Path, text: &str) -> (PathBuf, RunResult) {
    let file = place.join("campaign.toml");
    std::fs::write(&file, text).unwrap();
    let out = place.join("runs");
    let output = bench(&["campaign", file.to_str().unwrap(), "--out", out.to_str().unwrap()]);
    assert!(output.status.success(), "{}", printed(&output));
    let created: Vec<PathBuf> = std::fs::read_dir(&out).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert_eq!(created.len(), 1);
    let (_, result) = RunFolder::open(&created[0]).unwrap();
    for cell in &result.cells {
        let details = format!("\n    {}\n", felix_bench::details(cell));
        assert!(printed(&output).contains(&details), "{}", printed(&output));
    }
    (created[0].clone(), result)
}

/// A run compared with itself is never worse, and a single trial is inconclusive.
fn against_itself(created: &Path) {
    let path = created.to_str().unwrap();
    let output = bench(&["compare", path, path]);
    assert_eq!(output.status.code(), Some(5), "{}", printed(&output));
    assert!(printed(&output).contains("cannot tell"), "{}", printed(&output));
}

/// The same directory with the throughput of one cell replaced in `b`.
fn rewritten(created: &Path) {
    let text = std::fs::read_to_string(created.join("result.json")).unwrap();
    let with = |speeds: [f64; 3]| {
        let mut value: Value = serde_json::from_str(&text).unwrap();
        let cells = value["cells"].as_array_mut().unwrap();
        cells.truncate(1);
        let trial = cells[0]["trials"][0].clone();
        let trials = speeds.map(|speed| {
            let mut trial = trial.clone();
            trial["mb_per_s"] = speed.into();
            trial
        });
        cells[0]["trials"] = trials.to_vec().into();
        // A quiet machine, whatever this one was.
        value["preflight"]["noise"] = Vec::<Value>::new().into();
        let folder = on_disk();
        std::fs::write(folder.path().join("result.json"), value.to_string()).unwrap();
        folder
    };
    let (slow, fast) = (with([100.0, 101.0, 102.0]), with([120.0, 121.0, 122.0]));
    let compare = |a: &tempfile::TempDir, b: &tempfile::TempDir| {
        bench(&["compare", a.path().to_str().unwrap(), b.path().to_str().unwrap(), "--json"])
    };
    let (up, down, level) = (compare(&slow, &fast), compare(&fast, &slow), compare(&slow, &slow));
    assert_eq!(
        (up.status.code(), down.status.code()),
        (Some(0), Some(4)),
        "{}{}",
        printed(&up),
        printed(&down)
    );
    assert_eq!(level.status.code(), Some(0), "{}", printed(&level));
    let judged: Value = serde_json::from_slice(&down.stdout).unwrap();
    assert_eq!(judged["lines"][0]["verdict"], "worse");
    assert!(bench(&["compare", "/nothing", "/nothing"]).status.code() == Some(1));
}

#[test]
fn a_file_that_is_no_campaign_is_refused_before_anything_starts() {
    let place = on_disk();
    let file = place.path().join("x.toml");
    let refused = |text: &str| {
        std::fs::write(&file, text).unwrap();
        let output = bench(&["campaign", file.to_str().unwrap(), "--out", place.path().to_str().unwrap()]);
        assert_eq!(output.status.code(), Some(1), "{}", printed(&output));
        printed(&output)
    };
    assert!(refused("name = 'x'\ncolour = 'red'\n[[cells]]\nname = 'a'").contains("colour"));
    assert!(
        refused("name = 'x'\n[[cells]]\nname = 'a'\nsystem = 'sink'\nsubscribers = 1")
            .contains("sink keeps nothing")
    );
    let memory = "name = 'x'\ndata_dir = '/dev/shm'\n[[cells]]\nname = 'a'\nstorage = 'fsync_none'";
    assert!(refused(memory).contains("tmpfs"));
    assert_eq!(std::fs::read_dir(place.path()).unwrap().count(), 1, "no folder was made");
    std::fs::write(&file, "name = 'x'\n[[cells]]\nname = 'a'\ninflight = [1, 16]").unwrap();
    let listed = bench(&["campaign", file.to_str().unwrap(), "--list"]);
    assert_eq!(String::from_utf8_lossy(&listed.stdout), "a-d1\na-d16\n");
    let select = |prefix| bench(&["campaign", file.to_str().unwrap(), "--list", "--cell", prefix]);
    assert_eq!(String::from_utf8_lossy(&select("a-d16").stdout), "a-d16\n");
    assert!(printed(&select("b")).contains("no cell name starts with `b`"));
    assert!(printed(&bench(&["run", "small", "--duration", "48h"])).contains("the duration must be"));
    for (keys, status, expected) in [
        ("broker.retention_bytes = '32MiBB'", 1, "`32MiBB` is not a size"),
        ("broker.retension_bytes = 1", 1, "retension"),
        ("server_cores = '999'", 0, "Warning: server_cores includes CPU 999"),
        ("data_dir = 'nosuch'", 0, "Warning: data_dir nosuch"),
    ] {
        std::fs::write(&file, format!("name = 'x'\n{keys}\n[[cells]]\nname = 'a'\nstorage = 'fsync_none'"))
            .unwrap();
        let output = select("a");
        let (code, message) = (output.status.code(), printed(&output));
        assert!(code == Some(status) && message.contains(expected), "{message}");
    }
}

#[test]
fn the_campaigns_that_come_with_the_program_are_campaigns() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("campaigns");
    let mut found = 0;
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let output = bench(&["campaign", path.to_str().unwrap(), "--list"]);
        let by_name = bench(&["campaign", path.file_stem().unwrap().to_str().unwrap(), "--list"]);
        assert!(by_name == output && printed(&output).contains(" minute"), "{}", printed(&by_name));
        assert!(output.status.success() && !output.stdout.is_empty(), "{}", printed(&output));
        found += 1;
    }
    assert!(found > 1);
    assert!(printed(&bench(&["campaign", "thruput"])).contains("choose from all, throughput"));
}

/// A `felix-bench agent` on a free port; it stops with the test.
struct Agent {
    _process: Process,
    address: String,
}

impl Agent {
    fn start(token: &Path) -> Agent {
        let mut agent = command("agent --listen 127.0.0.1:0 --cpu 0 --token-file");
        let mut child = agent.arg(token).stdout(Stdio::piped()).spawn().unwrap();
        let mut address = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut address).unwrap();
        Agent { _process: Process(child), address: address.trim().to_owned() }
    }
}

fn with_agents(agents: &[&Agent], token: &Path, cells: &str) -> String {
    let list: Vec<String> = agents.iter().map(|agent| format!("'{}'", agent.address)).collect();
    format!(
        "name = 'far'\ntrials = 2\nwarmup_s = 1.0\nduration_s = 1.0\n[distributed]\nagents = [{}]\ntoken_file = '{}'\n\
         lead_s = 10\n{cells}",
        list.join(", "),
        token.display()
    )
}

#[test]
fn an_agent_does_nothing_for_whoever_does_not_know_the_words() {
    let place = on_disk();
    let (token, other) = (place.path().join("token"), place.path().join("other"));
    std::fs::write(&token, TOKEN).unwrap();
    std::fs::write(&other, "words that somebody else knows").unwrap();
    let agent = Agent::start(&token);
    let file = place.path().join("campaign.toml");
    std::fs::write(&file, with_agents(&[&agent], &other, "[[cells]]\nname = 'a'\n")).unwrap();
    let output = bench(&["campaign", file.to_str().unwrap(), "--out", place.path().to_str().unwrap()]);
    assert_fails(&output, "wrong secret");
    std::fs::write(&token, "short").unwrap();
    let token = token.to_str().unwrap();
    let output = bench(&["agent", "--listen", "127.0.0.1:0", "--token-file", token]);
    assert!(printed(&output).contains("fewer than"), "{}", printed(&output));
}

/// A campaign of one agent on a running broker.
struct Publishing {
    agent: Agent,
    broker: Cluster,
    place: tempfile::TempDir,
}

impl Publishing {
    /// Returns, with the driver, once the load has begun.
    fn start(duration: &str) -> (Publishing, Child) {
        let place = on_disk();
        let (token, file) = (place.path().join("token"), place.path().join("campaign.toml"));
        std::fs::write(&token, TOKEN).unwrap();
        let (agent, broker) = (Agent::start(&token), Cluster::start(place.path(), "0", &[]).unwrap());
        let rest = "ready_file = 'ready.json'\n[[cells]]\nname = 'a'\nrate = 50\nbatch_records = 1";
        std::fs::write(file, with_agents(&[&agent], &token, rest).replace("lead_s = 10", "lead_s = 0.5"))
            .unwrap();
        let mut command = command(&format!("campaign campaign.toml --trials=1 --duration {duration}"));
        let driver = command.current_dir(place.path()).stderr(Stdio::piped()).spawn().unwrap();
        let metrics = broker.ready().metrics_addr().unwrap();
        wait_for("a publish", || Page::read(metrics).is_ok_and(|page| page.total(APPENDED) > 0.0));
        (Publishing { agent, broker, place }, driver)
    }
}

/// The output ends when the driver's cleanup has finished.
fn interrupt(driver: Child) -> String {
    signal(driver.id(), Signal::INT);
    printed(&driver.wait_with_output().unwrap())
}

#[test]
fn an_interrupted_campaign_deletes_its_stream() {
    let (load, driver) = Publishing::start("60s");
    let output = interrupt(driver);
    let listed = printed(&shell("felix stream ls --dev ready.json", load.place.path()));
    assert!(!listed.contains("bench-"), "{listed}{output}");
}

#[test]
fn an_interrupted_campaign_stops_its_load_and_names_a_stream_that_it_cannot_delete() {
    let (load, driver) = Publishing::start("40s");
    std::fs::remove_file(load.broker.ready().controlplane_token_file.as_ref().unwrap()).unwrap();
    let (output, begun) = (interrupt(driver), Instant::now());
    // An agent serves the next driver only after the load has ended.
    Remote::connect(load.agent.address.parse().unwrap(), TOKEN).unwrap();
    assert!(begun.elapsed() < Duration::from_secs(20), "the load went on");
    assert!(output.contains("cannot delete bench-"), "{output}");
}

fn brief_shape() -> String {
    toml::to_string(&Shape { warmup_s: 0.05, duration_s: 0.2, ..Shape::canonical() }).unwrap()
}

/// Runs a line in a shell that finds our binaries.
fn shell(line: &str, home: &Path) -> Output {
    let binaries = Path::new(env!("CARGO_BIN_EXE_felix-bench")).parent().unwrap();
    let path = format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap());
    let mut shell = Command::new("sh");
    shell.args(["-c", line]).current_dir(home).env_clear().env("HOME", home).env("PATH", path);
    let output = shell.output().unwrap();
    assert!(output.status.success(), "{line}: {}", printed(&output));
    output
}

mod long {
    use super::*;

    #[test]
    fn other_traffic_is_reported_as_the_reason_for_an_unclean_trial() {
        let (load, driver) = Publishing::start("3s");
        load.broker.create_stream("other", 1).unwrap();
        shell("echo x | felix pub other --dev ready.json", load.place.path());
        let output = driver.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{}", printed(&output));
        assert!(printed(&output).contains(", 1 more than this load explains"), "{}", printed(&output));
    }

    #[test]
    fn three_brokers_take_direct_forwarded_cache_and_failover_loads() {
        let place = on_disk();
        let cells = [
            "name = 'publish'\nroute = ['leader', 'forwarded']\nconnections = 3\nrate = 50",
            "name = 'cache'\nkind = 'cache_get'",
            "name = 'failover'\nkind = 'failover'\nduration_s = 3",
            "name = 'sdk'\nclient = 'sdk'\nsubscribers = 1\nrate = 50",
            "name = 'any'\nroute = 'any'\nkeys = 'rotate'\nrate = 50",
        ];
        let shared = "nodes = 3\nreplicas = 3\nshards = 3\nstorage = 'fsync_on_commit'\nrecord_bytes = 256";
        let cells = cells.map(|keys| format!("[[cells]]\n{keys}\n{shared}\n")).concat();
        let (created, result) =
            run(place.path(), &format!("{SMALL}data_dir = '{}'\n{cells}", place.path().display()));
        let counter = |cell: &str, name: &str| {
            let text =
                std::fs::read_to_string(created.join(format!("cells/{cell}/trial-1/counters.json"))).unwrap();
            let intervals: Vec<Value> = serde_json::from_str(&text).unwrap();
            intervals.iter().filter_map(|interval| interval["counters"][name].as_f64()).sum::<f64>()
        };
        assert_eq!(counter("publish-leader", "broker_forwards_total"), 0.0);
        assert!(counter("publish-forwarded", "broker_forwards_total") > 0.0);
        assert!(counter("any", "broker_forwards_total") > 0.0);
        let trials: Vec<_> = result.cells.iter().map(|cell| &cell.trials[0]).collect();
        assert!(trials.iter().all(|trial| trial.ledger.is_clean() && trial.ledger.sent > 0), "{trials:?}");
        for trial in trials[..2].iter().chain(&trials[4..]) {
            assert_eq!(
                trial.ledger.accepted,
                Some(trial.ledger.sent),
                "each record is counted on one broker"
            );
        }
        // The run would have failed unless a broker was down.
        assert!(trials[3].generators[0].failover_batches.is_some());
    }

    #[test]
    fn a_sweep_plots_its_values_and_recommends_only_a_trustworthy_one() {
        let place = on_disk();
        // At a fixed rate, trials agree without a quiet machine.
        let shape = Shape {
            rate: Some(400.0),
            batch_records: 1,
            warmup_s: 0.2,
            duration_s: 2.0,
            ..Shape::canonical()
        };
        std::fs::write(place.path().join("brief.toml"), toml::to_string(&shape).unwrap()).unwrap();
        let once =
            shell("felix-bench sweep mtu --shape brief.toml --trials 1 --out once; [ $? = 5 ]", place.path());
        assert!(once.stdout.is_empty() && printed(&once).contains("no recommendation"), "{}", printed(&once));
        let output = shell("felix-bench sweep mtu --shape brief.toml --cpu 0 --out runs", place.path());
        let printed = String::from_utf8(output.stdout).unwrap();
        let best = printed.strip_prefix("felix dev --set mtu_upper_bound=").unwrap();
        assert!(best.trim_end().parse::<u16>().is_ok(), "{printed}");
        let run = std::fs::read_dir(place.path().join("runs")).unwrap().next().unwrap().unwrap();
        let chart = std::fs::read_to_string(run.path().join("sweep.svg")).unwrap();
        assert_eq!((chart.matches("mtu_upper_bound ").count(), chart.matches("recommended").count()), (5, 1));
    }

    #[test]
    fn agents_load_a_broker_that_runs_already_and_its_streams_are_removed() {
        let place = on_disk();
        let token = place.path().join("token");
        std::fs::write(&token, TOKEN).unwrap();
        let dev = place.path().join("dev");
        std::fs::create_dir(&dev).unwrap();
        let settings = ["--set", "pin=false", "--set", "spin_us=7", "--set", "fsync=none"];
        let broker = Cluster::start(&dev, "0", &settings).unwrap();
        let agent = Agent::start(&token);
        let text =
            with_agents(&[&agent], &token, "[[cells]]\nname = 'a'\nstorage = 'fsync_none'\nrate = 100\n");
        let ready = broker.ready_file().display();
        let text = text
            .replace("[distributed]", &format!("data_dir = '{}'\n[distributed]", place.path().display()))
            .replace("lead_s = 10", &format!("lead_s = 10\nready_file = '{ready}'"));
        for (from, to, expected) in [
            ("fsync_none", "fsync_on_commit", "needs fsync=on_commit, but the broker runs with fsync=none"),
            (
                "rate = 100",
                "broker = { shed = true }",
                "needs shed=true, but the broker runs with shed=false",
            ),
            (
                "rate = 100",
                "server_cores = ['0', '0-1']",
                "needs cores=0-1, but the broker runs with cores=0",
            ),
            ("rate = 100", "broker_cores = 2", "needs brokers that the campaign starts"),
            ("rate = 100", "nodes = 3", "the ready file lists 1"),
            ("rate = 100", "generators = 2", "needs 2 agents"),
        ] {
            let file = place.path().join("mismatch.toml");
            std::fs::write(&file, text.replace(from, to)).unwrap();
            let output = bench(&["campaign", file.to_str().unwrap(), "--out", dev.to_str().unwrap()]);
            assert!(
                output.status.code() == Some(1) && printed(&output).contains(expected),
                "{}",
                printed(&output)
            );
        }
        let (created, result) = run(place.path(), &text);
        let report = std::fs::read_to_string(created.join("report.html")).unwrap();
        assert!(report.contains("fsync=none mtu_upper_bound=8900 shed=false spin_us=7"), "{report}");
        for trial in &result.cells[0].trials {
            let ledger = &trial.ledger;
            assert!(ledger.is_clean() && ledger.accepted == Some(ledger.sent), "{ledger:?}");
        }
        let listed = broker.felix(&["stream", "ls"]).unwrap();
        assert!(!listed.contains("bench-"), "{listed}");
    }

    #[test]
    fn two_agents_load_one_broker_at_one_moment() {
        let place = on_disk();
        let token = place.path().join("token");
        std::fs::write(&token, TOKEN).unwrap();
        let (one, other) = (Agent::start(&token), Agent::start(&token));
        let cells = "[[cells]]\nname = 'a'\nrecord_bytes = 512\nsubscribers = 1\nrate = 100\n";
        let (_, result) = run(place.path(), &with_agents(&[&one, &other], &token, cells));
        let agents: Vec<&str> = result.agents.iter().map(|agent| agent.address.as_str()).collect();
        assert_eq!(agents, [one.address.as_str(), other.address.as_str()]);
        // The agents share our clock, so any measured offset is within the round trip's uncertainty.
        for agent in &result.agents {
            assert!(agent.clock_offset_s.abs() <= agent.round_trip_s, "{agent:?}");
            assert!(agent.path.iter().any(|size| size.arrived));
        }
        for trial in &result.cells[0].trials {
            assert_eq!(trial.generators.len(), 2);
            let sent: u64 = trial.generators.iter().map(|outcome| outcome.sent_batches * 64).sum();
            assert!(trial.generators.iter().all(|outcome| outcome.sent_batches > 0));
            assert!(trial.ledger.is_clean(), "{:?}", trial.ledger);
            assert_eq!(
                (trial.ledger.sent, trial.ledger.accepted, trial.ledger.delivered),
                (sent, Some(sent), sent)
            );
            let answered: u64 = trial.generators.iter().map(|outcome| outcome.batches).sum();
            assert_eq!(trial.ack.count, answered, "the histograms of both came back");
        }
    }

    #[test]
    fn a_run_that_is_interrupted_leaves_no_data_and_a_folder_that_says_so() {
        let place = on_disk();
        let (out, dir) = (place.path().join("runs"), place.path().join("data"));
        std::fs::create_dir(&dir).unwrap();
        let file = place.path().join("campaign.toml");
        let long = SMALL.replace("duration_s = 0.5", "duration_s = 60");
        let text = format!(
            "{long}data_dir = '{}'\n[[cells]]\nname = 'durable'\nstorage = 'fsync_on_commit'\n",
            dir.display()
        );
        std::fs::write(&file, text).unwrap();
        let mut command = command("campaign");
        command.arg(&file).arg("--out").arg(&out);
        let mut run = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let count = |folder: &Path| std::fs::read_dir(folder).map_or(0, Iterator::count);
        wait_for("a trial", || count(&out) == 1 && count(&dir) == 1);
        signal(run.id(), Signal::INT);
        assert!(!run.wait().unwrap().success());
        wait_for("the end of its data", || count(&dir) == 0);
        let created = std::fs::read_dir(&out).unwrap().next().unwrap().unwrap().path();
        assert!(created.join("UNFINISHED.txt").is_file() && !created.join("result.json").exists());
    }
}

mod slow {
    use super::*;

    #[test]
    fn a_campaign_leaves_a_folder_with_everything() {
        let place = on_disk();
        let dir = place.path().display();
        let text = format!(
            "{SMALL}data_dir = '{dir}'\nwith_sink = true\n[[cells]]\nname = 'memory'\nsubscribers = [0, 1]\nrate = 200\n\
         [[cells]]\nname = 'durable'\nstorage = 'fsync_on_commit'\nrecord_bytes = 256\n"
        );
        let (created, result) = run(place.path(), &text);
        let names: Vec<&str> = result.cells.iter().map(|cell| cell.cell.name.as_str()).collect();
        assert_eq!(names, ["memory-subs0-sink", "memory-subs0", "memory-subs1", "durable"]);
        assert!(result.preflight.disk.is_some() && !result.preflight.noise.is_empty());
        for cell in &result.cells {
            let trial = &cell.trials[0];
            let ledger = &trial.ledger;
            assert!(ledger.is_clean() && ledger.sent > 0, "{}: {ledger:?}", cell.cell.name);
            assert!(trial.mb_per_s > 0.0 && trial.ack.count > 0, "{}", cell.cell.name);
            let place = created.join("cells").join(&cell.cell.name).join("trial-1");
            assert!(place.join("ack.hdr").is_file() && place.join("counters.json").is_file());
        }
        let of = |name: &str| &result.cells.iter().find(|cell| cell.cell.name == name).unwrap().trials[0];
        let counted = |name: &str| serde_json::to_value(of(name).counted_at).unwrap();
        assert_eq!(
            (counted("memory-subs0-sink"), counted("memory-subs0")),
            ("generator".into(), "broker".into())
        );
        assert_eq!(of("memory-subs0-sink").ledger.accepted, None);
        let read = of("memory-subs1").ledger;
        assert_eq!(
            (read.delivered, read.accepted),
            (read.sent, Some(read.sent)),
            "every record, at both ends"
        );
        assert!(of("memory-subs1").delivery.count > 0 && of("durable").disk.is_some());
        assert!(of("memory-subs0").queueing.count > 0, "an open loop tells the wait before sending");
        let report = std::fs::read_to_string(created.join("report.html")).unwrap();
        assert!(report.contains("<svg") && report.contains("Durable cells and the disk"));
        for file in ["preflight.json", "campaign.toml", "result.json"] {
            assert!(created.join(file).is_file(), "{file}");
        }
        assert!(!created.join("UNFINISHED.txt").exists());
        let left = std::fs::read_dir(place.path()).unwrap().count();
        assert_eq!(left, 2, "the campaign and its runs; data directories are gone");
        against_itself(&created);
        rewritten(&created);
    }

    /// A real sweep of cores needs three CPUs, so this takes the commands from the library.
    #[test]
    fn the_command_of_every_sweep_works() {
        let place = on_disk();
        std::fs::write(place.path().join("it's brief.toml"), brief_shape()).unwrap();
        let dev = place.path().join("dev");
        std::fs::create_dir(&dev).unwrap();
        let broker = Cluster::start(&dev, "0", &[]).unwrap();
        for knob in [Knob::Layout, Knob::Shards, Knob::Cores, Knob::Mtu, Knob::Batch] {
            let tries = tries(knob, &Cell::new(Shape::canonical()), &[0, 1]).unwrap();
            let command = tries[1].command("it's brief.toml");
            let line = match knob {
                Knob::Layout | Knob::Shards => {
                    format!("FELIX_DEV_FILE='{}' {command}", broker.ready_file().display())
                }
                // Otherwise it would serve forever, on a fixed port.
                Knob::Cores | Knob::Mtu => format!("{command} --port 0 --demo --demo-file *.toml"),
                Knob::Batch => command,
            };
            shell(&line, place.path());
        }
    }
}
