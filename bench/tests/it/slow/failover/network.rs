//! Packet filters and mounts in namespaces of the test's own.

use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::Command;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// Names the parent's namespace, in the child that runs the test.
const PARENT: &str = "FELIX_TEST_PARENT_NETNS";

/// Exists only inside the private namespace, so the host's firewall and mounts are never touched.
pub struct Network(());

/// Reruns the calling test in a new namespace. Returns `None` in the original process, once that run has passed.
pub fn isolate() -> Option<Network> {
    let mut unshare = Command::new("unshare");
    unshare
        .args(["--net", "--mount"])
        .args((!rustix::process::geteuid().is_root()).then_some("--map-root-user"));
    rerun(unshare)
}

/// Like `isolate`, on the router of `bench/tests/cloud` with these options.
pub fn cloud(options: &str) -> Option<Network> {
    let mut cloud = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cloud"));
    cloud.args(options.split_whitespace());
    rerun(cloud)
}

fn rerun(mut test: Command) -> Option<Network> {
    let namespace = std::fs::read_link("/proc/self/ns/net").unwrap();
    if let Some(parent) = std::env::var_os(PARENT) {
        assert_ne!(namespace, parent);
        run("ip", &["link", "set", "lo", "up"]);
        let chain = "add chain inet felix faults { type filter hook prerouting priority 0; }";
        run("nft", &[&format!("add table inet felix; {chain}")]);
        return Some(Network(()));
    }
    test.arg(std::env::current_exe().unwrap()).args(["--exact", std::thread::current().name().unwrap()]);
    let output = test.env(PARENT, namespace).output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && report.contains("1 passed"), "{report}");
    None
}

/// Binds a broker's address, on its host if that is one of the cloud's.
pub fn bind(node: usize, address: SocketAddr) -> std::io::Result<UdpSocket> {
    let bind = move || {
        if !address.ip().is_loopback() {
            let host = std::fs::File::open(format!("/run/netns/dev-{node}"))?;
            move_into_link_name_space(host.as_fd(), Some(LinkNameSpaceType::Network))?;
        }
        UdpSocket::bind(address)
    };
    std::thread::spawn(bind).join().unwrap()
}

impl Network {
    /// Silently drops the packets that match any of these nftables expressions.
    pub fn drop_packets(&self, matches: &[String]) {
        let rules: Vec<_> =
            matches.iter().map(|rule| format!("add rule inet felix faults {rule} drop")).collect();
        run("nft", &[&rules.join(";")]);
    }

    /// Makes processes that start from now on see another boot id, as after a power cut.
    pub fn reboot(&self, scratch: &Path) {
        std::fs::write(scratch, format!("{:032x}\n", rand::random::<u128>())).unwrap();
        run("mount", &["--bind", scratch.to_str().unwrap(), "/proc/sys/kernel/random/boot_id"]);
    }

    /// Mounts a tmpfs with these options, or changes them if they include `remount`.
    pub fn mount(&self, directory: &Path, options: &str) {
        run("mount", &["-t", "tmpfs", "-o", options, "felix-test", directory.to_str().unwrap()]);
    }

    pub fn unmount(&self, directory: &Path) {
        run("umount", &["--lazy", directory.to_str().unwrap()]);
    }

    pub fn heal(&self) {
        run("nft", &["flush chain inet felix faults"]);
    }
}

/// Returns the standard output of a program that must succeed.
pub fn run(program: &str, arguments: &[&str]) -> String {
    let path = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin";
    let output = Command::new(program).env("PATH", path).args(arguments).output();
    let output =
        output.unwrap_or_else(|error| panic!("cannot run {program}: {error}; install nftables and iproute2"));
    assert!(output.status.success(), "{program} {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}
