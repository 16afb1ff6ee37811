//! The doctor's checks of the network interfaces: MTU, receive queues, their interrupts, and offloads.
//! Invariants: whatever only costs throughput is a note, and leaves the exit status alone.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use felix_runtime::probe::offloads;
use felix_runtime::probe::topology::{self, Cpu};

use super::host::number;
use super::{Row, Status};
use crate::node::config::Settings;

/// The IPv6 and UDP headers.
const HEADER_BYTES: u64 = 48;
/// How many busy cores one CPU's receive processing keeps up with, as a rule of thumb.
const CORES_PER_QUEUE: usize = 8;

/// Checks the interfaces that have routes. The path beyond them may be narrower; QUIC discovers that by itself.
pub(crate) fn check(settings: &Settings, cores: u16, pinned: &[Cpu]) -> Vec<Row> {
    let [v4, v6] = ["route", "ipv6_route"]
        .map(|name| fs::read_to_string(format!("/proc/net/{name}")).unwrap_or_default());
    let v4 = v4.lines().skip(1).filter_map(|line| line.split_whitespace().next());
    let v6 = v6.lines().filter_map(|line| line.split_whitespace().last());
    let names: BTreeSet<&str> = v4.chain(v6).filter(|name| *name != "lo").collect();
    if names.is_empty() || settings.is_loopback() {
        return vec![mtu("lo", settings)];
    }
    let check = |name| {
        [Some(mtu(name, settings)), queues(name, cores), interrupts(name, cores, pinned), Some(offload(name))]
    };
    names.into_iter().flat_map(check).flatten().collect()
}

fn mtu(name: &str, settings: &Settings) -> Row {
    let Some(mtu) = number(&format!("/sys/class/net/{name}/mtu")) else {
        return Row::new("mtu", Status::Skipped, format!("cannot read the MTU of {name}"));
    };
    let row = |status, text: String| Row::new("mtu", status, format!("{name} has an MTU of {mtu}{text}"));
    let (first, payload) = (settings.initial_mtu, mtu.saturating_sub(HEADER_BYTES));
    if payload < first {
        row(Status::Warning, format!(", too small for the first datagrams of {first} bytes"))
            .remedy(format!("raise the MTU to {} or more, or lower initial_mtu", first + HEADER_BYTES))
    } else if payload < settings.mtu_upper_bound / 2 {
        row(Status::Note, "; larger datagrams would cost less CPU per byte".to_owned())
            .remedy("enable jumbo frames, but only if the whole network supports them")
    } else {
        row(Status::Ok, String::new())
    }
}

fn entries(directory: impl AsRef<Path>) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn receive_queues(name: &str) -> Vec<PathBuf> {
    let mut queues = entries(format!("/sys/class/net/{name}/queues"));
    queues.retain(|path| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"rx-")));
    queues
}

/// Whether receive packet steering hands the packets of a queue on to other CPUs.
fn is_steered(queue: &Path) -> bool {
    fs::read_to_string(queue.join("rps_cpus"))
        .is_ok_and(|mask| mask.contains(|digit| !"0,\n".contains(digit)))
}

fn queues(name: &str, cores: u16) -> Option<Row> {
    let queues = Some(receive_queues(name)).filter(|queues| !queues.is_empty())?;
    let (count, wanted) = (queues.len(), usize::from(cores).div_ceil(CORES_PER_QUEUE));
    let row =
        |status, text| Row::new("nic_queues", status, format!("receive queues of {name}: {count}{text}"));
    Some(if queues.iter().all(|queue| is_steered(queue)) {
        row(Status::Ok, ", with RPS".to_owned())
    } else if count < wanted {
        row(Status::Note, format!(", too few for {cores} cores")).remedy(format!(
            "`ethtool -L {name} combined {wanted}` or more, or else set each queue's rps_cpus in /sys/class/net/{name}/queues"
        ))
    } else {
        row(Status::Ok, String::new())
    })
}

fn interrupts(name: &str, cores: u16, pinned: &[Cpu]) -> Option<Row> {
    // A virtio interface hangs below its PCI device.
    let devices = ["device", "device/.."].map(|device| format!("/sys/class/net/{name}/{device}"));
    let device = devices.iter().find(|device| !entries(format!("{device}/msi_irqs")).is_empty())?;
    let cpus_of = |irq: &PathBuf| {
        let directory = Path::new("/proc/irq").join(irq.file_name()?);
        let lists = ["effective_affinity_list", "smp_affinity_list"].map(|file| directory.join(file));
        lists.iter().map(|list| topology::cpu_list(list)).find(|cpus| !cpus.is_empty())
    };
    let cpus: BTreeSet<usize> =
        entries(format!("{device}/msi_irqs")).iter().filter_map(cpus_of).flatten().collect();
    let (first, queues) = (cpus.first()?, receive_queues(name));
    let row =
        |status, text: String| Row::new("interrupts", status, format!("the interrupts of {name} {text}"));
    let node = number(&format!("{device}/numa_node")).map(|node| node as usize);
    let is_spreadable = queues.len() > 1 && cores > 1 && !queues.iter().all(|queue| is_steered(queue));
    Some(match node.filter(|node| !pinned.is_empty() && !topology::nodes(pinned).contains(node)) {
        _ if cpus.len() == 1 && is_spreadable => row(Status::Note, format!("all go to CPU {first}"))
            .remedy("run irqbalance, or give each queue its own CPU in /proc/irq/*/smp_affinity_list"),
        Some(node) => row(Status::Note, format!("come from NUMA node {node}, where no core runs"))
            .remedy(format!("set `cores` to CPUs of node {node}")),
        None => row(Status::Ok, format!("go to {} of the CPUs", cpus.len())),
    })
}

fn offload(name: &str) -> Row {
    let row = |status, text: String| Row::new("offloads", status, text);
    match offloads::disabled(name) {
        None => row(Status::Skipped, format!("cannot read the offloads of {name}")),
        Some(off) if off.is_empty() => row(Status::Ok, format!("{name} has checksum offload, GSO and GRO")),
        Some(off) => row(Status::Note, format!("{name} has {} turned off, which costs CPU", off.join(", ")))
            .remedy(format!("`ethtool -K {name} {} on`", off.join(" on "))),
    }
}
