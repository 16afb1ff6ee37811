//! The doctor's checks of the kernel, limits, CPUs and storage.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use felix_process::input::show_size;
use felix_runtime::probe::topology::{self, Cpu};
use felix_runtime::probe::{self, Facts, Fix, Needs, tuning};
use rustix::process::geteuid;

use super::{Row, Status, drives, network};
use crate::node::config::Settings;
use crate::node::mounts::Mounts;
use crate::node::start::{Machine, buffers};

/// Without a configuration, the host is checked for a broker with durable storage.
pub(crate) fn check(settings: &Settings, configured: bool) -> Vec<Row> {
    let (_, facts, needs) = Machine::plan(settings);
    let needs = Needs { logs: needs.logs || !configured, ..needs };
    let facts = unprivileged(facts, settings);
    let mut rows = limits(&facts, &needs);
    // These matter to a benchmark, but a broker works well without them.
    let minor = |row: Row| Row { status: row.status.min(Status::Note), ..row };
    rows.extend(
        tuning::check_governors(&tuning::governors()).map(|found| minor(Row::of("cpus", Some(found), ""))),
    );
    rows.extend(
        tuning::clock_source()
            .map(|source| minor(Row::of("clock", tuning::check_clock_source(&source), source))),
    );
    rows.extend(
        tuning::huge_pages()
            .map(|choices| minor(Row::of("huge_pages", tuning::check_huge_pages(&choices), "available"))),
    );
    let locate = |cpus| topology::read(Path::new("/sys"), cpus);
    let pinned = locate(&needs.cpus);
    rows.push(placement(&pinned, &locate(&facts.cpus_allowed)));
    rows.extend(network::check(settings, needs.cores, &pinned));
    rows.extend(storage(settings));
    rows
}

/// Two cores on one physical core share its execution units, which is a waste while another is idle.
fn placement(pinned: &[Cpu], allowed: &[Cpu]) -> Row {
    let physical = |cpus: &[Cpu]| cpus.iter().filter(|cpu| cpu.thread == 0).count();
    let (used, all, nodes) = (physical(pinned), physical(allowed), topology::nodes(allowed).len());
    let host = format!("CPUs: {}, physical cores: {all}, NUMA nodes: {nodes}", allowed.len());
    if used < pinned.len() && used < all {
        let message =
            format!("{host}; {} cores are pinned to only {used} of the physical cores", pinned.len());
        return Row::new("topology", Status::Note, message).remedy("set `cores` to `auto` or `physical`");
    }
    Row::new("topology", Status::Ok, host)
}

fn storage(settings: &Settings) -> Vec<Row> {
    let (data_dir, volumes) = (settings.data_dir.as_deref().map(Path::new), settings.storage_dirs());
    if volumes.is_empty() {
        return vec![Row::new(
            "storage",
            Status::Skipped,
            "no data_dir or storage_dir; pass --data-dir to check a disk",
        )];
    }
    let mut rows = Vec::from_iter(data_dir.and_then(unwritable));
    // A volume inside an unusable data directory would only repeat that finding.
    let unusable = data_dir.filter(|_| !rows.is_empty());
    let volumes =
        volumes.iter().map(PathBuf::as_path).filter(|path| unusable.is_none_or(|dir| !path.starts_with(dir)));
    let mounts = Mounts::read(settings).unwrap_or_else(|problem| {
        rows.push(Row::new("storage", Status::Error, problem).remedy("delete that file"));
        Mounts::default()
    });
    rows.extend(volumes.clone().map(|directory| match mounts.problem(directory) {
        Some(problem) => Row::new("storage", Status::Error, problem).remedy("mount the drive"),
        None => volume(directory, settings.disk_low.0),
    }));
    if settings.storage_dir.is_some() {
        rows.extend(drives::check(&volumes.clone().collect::<Vec<_>>()));
    }
    rows.extend(other_owner(volumes.chain(data_dir)));
    rows
}

/// Removes the effect of root's capabilities, which the service does not have.
fn unprivileged(mut facts: Facts, settings: &Settings) -> Facts {
    let limit =
        |name| number(&format!("/proc/sys/net/core/{name}")).map_or(usize::MAX, |bytes| bytes as usize);
    if let Ok(granted) = &mut facts.udp_granted {
        let wanted = buffers(settings);
        granted.recv_bytes = granted.recv_bytes.min(wanted.recv_bytes).min(limit("rmem_max"));
        granted.send_bytes = granted.send_bytes.min(wanted.send_bytes).min(limit("wmem_max"));
    }
    Facts { cap_ipc_lock: false, ..facts }
}

fn limits(facts: &Facts, needs: &Needs) -> Vec<Row> {
    let unlimited = || "unlimited".to_owned();
    let fine = |check| match check {
        "kernel" => format!("Linux {}", facts.kernel.as_deref().unwrap_or("of unknown version")),
        "io_uring" if facts.io_uring.is_err() => {
            "not available, but this broker has no durable storage".to_owned()
        }
        "memlock" => facts.memlock_bytes.map_or_else(unlimited, show_size),
        "open_files" => facts.open_files_soft.map_or_else(unlimited, |limit| limit.to_string()),
        "udp_receive" => show_size(needs.udp_buffers.recv_bytes as u64),
        "udp_send" => show_size(needs.udp_buffers.send_bytes as u64),
        "cpus" => format!("using {} of {}", needs.cores, facts.cpus_allowed.len()),
        "cpu_quota" => facts.cpu_quota.map_or_else(unlimited, |quota| format!("{quota:.2} CPUs")),
        "ipv6" if !facts.ipv6 => "not needed".to_owned(),
        _ => "available".to_owned(),
    };
    probe::CHECKS.iter().map(|(name, check)| Row::of(name, check(facts, needs), fine(name))).collect()
}

pub(crate) fn number(path: &str) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// The directory, or before the first start the ancestor in which the broker will create it.
pub(crate) fn nearest(directory: &Path) -> &Path {
    directory.ancestors().find(|path| path.exists() || path.is_symlink()).unwrap_or(Path::new("."))
}

pub(crate) fn unwritable(directory: &Path) -> Option<Row> {
    use rustix::fs::Access;
    let (existing, shown) = (nearest(directory), directory.display());
    let row = |text: String| Row::new("storage", Status::Error, format!("cannot write to {shown}: {text}"));
    if !existing.is_dir() {
        return Some(row(format!("{} is not a directory", existing.display())).remedy("choose another path"));
    }
    let error = rustix::fs::access(existing, Access::WRITE_OK | Access::EXEC_OK).err()?;
    let row = row(error.to_string());
    let missing = directory.try_exists().is_ok_and(|exists| !exists);
    Some(if error == rustix::io::Errno::ROFS {
        row.remedy("remount the file system read-write, or choose another path")
    } else if missing && existing.metadata().is_ok_and(|metadata| metadata.uid() == 0) {
        Row {
            fix: Some(Fix::CreateDirectory(directory.to_owned())),
            ..row.remedy("create it for the broker's user")
        }
    } else {
        row.remedy("run this as the broker's user, or give that user the directory")
    })
}

fn volume(directory: &Path, disk_low: u64) -> Row {
    if let Some(row) = unwritable(directory) {
        return row;
    }
    let (existing, shown) = (nearest(directory), directory.display());
    let free =
        rustix::fs::statvfs(existing).map_or(u64::MAX, |stat| stat.f_bavail.saturating_mul(stat.f_frsize));
    let subject = if existing == directory {
        shown.to_string()
    } else {
        format!("{shown} does not exist yet; {}", existing.display())
    };
    let space = format!("{subject} has {:.1} GiB free", free as f64 / f64::from(1 << 30));
    let error = |message: String| Row::new("storage", Status::Error, message);
    if free < disk_low {
        return error(format!("{space}; below disk_low ({}), writes are refused", show_size(disk_low)))
            .remedy("free some space, or use a larger drive");
    }
    match probe::try_volume(directory, existing) {
        Ok(finding) => Row::of("storage", finding, format!("{space}, with direct I/O and fallocate")),
        Err(why) if why.kind() == ErrorKind::InvalidInput => {
            error(format!("{shown} is on a file system without direct I/O"))
                .remedy("move storage_dir to ext4 or XFS")
        }
        Err(why) => {
            error(format!("cannot create a file for {shown}: {why}")).remedy("check the drive and its mount")
        }
    }
}

/// Root can read and write everything, which proves nothing about the broker's user.
fn other_owner<'a>(directories: impl Iterator<Item = &'a Path>) -> Option<Row> {
    let mut owners = directories.filter_map(|directory| Some(nearest(directory).metadata().ok()?.uid()));
    let owner = owners.find(|owner| *owner != 0 && geteuid().is_root())?;
    let message = format!("not checked for user {owner}, who owns the data, because this runs as root");
    Some(
        Row::new("permissions", Status::Note, message)
            .remedy(format!("repeat this with `sudo -u '#{owner}'`")),
    )
}
