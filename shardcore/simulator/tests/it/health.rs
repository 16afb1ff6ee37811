//! The control plane's health check against simulated clusters, which only the `felix-sim` binary links.

use std::process::Command;

#[test]
fn health_agrees_with_simulated_clusters() {
    // Seeds 13 and 14 have long outages. In 1182 a stuck follower reconnects, and in 2328 one fault follows another.
    // In 1326 a follower's log is so large that health asks whether it has been loaded.
    // In 2580 a follower recovers just before its leader is killed.
    for seeds in ["5..17", "1182..1183", "1326..1327", "2328..2329", "2580..2581"] {
        let done = Command::new(env!("CARGO_BIN_EXE_felix-sim"))
            .args(["--cluster", "--seeds", seeds])
            .output()
            .unwrap();
        let printed = String::from_utf8_lossy(&done.stdout);
        assert!(done.status.success(), "{printed}");
        assert!(
            printed.contains(" health checks found a problem") && !printed.contains("\n0 health"),
            "{printed}"
        );
    }
}
