//! Turns remedies into a POSIX shell script.
//! Invariants: every path is quoted, no text can escape from a comment, and running the script twice is harmless.

use felix_runtime::probe::Fix;
use felix_wire::text::{escape, shell_quote};
use rustix::process::{getegid, geteuid};

use super::Row;

pub(crate) fn render(rows: &[Row]) -> String {
    let mut script =
        "#!/bin/sh\n# Written by `felix doctor --fix-script`. Review it, then run it as root.\nset -eu\n"
            .to_owned();
    for row in rows {
        let Some(remedy) = &row.remedy else { continue };
        let commands = row.fix.as_ref().map_or_else(|| format!("# By hand: {}", escape(remedy)), commands);
        script += &format!("\n# {}: {}\n{commands}\n", row.check, escape(&row.message));
    }
    script
}

fn commands(fix: &Fix) -> String {
    let (user, group) = (geteuid().as_raw(), getegid().as_raw());
    // The script may run in another directory.
    let quoted = |path| shell_quote(&std::path::absolute(path).unwrap_or_default().to_string_lossy());
    match fix {
        Fix::Sysctl(name, value) => {
            format!("sysctl -w {name}={value}\necho '{name} = {value}' > /etc/sysctl.d/60-felix-{name}.conf")
        }
        Fix::Limit(name, value) => format!(
            "# This applies from the next login. The packaged systemd units set their own limits.\n\
             echo '{user}:{user} - {name} {value}' > /etc/security/limits.d/felix-{name}.conf"
        ),
        Fix::CreateDirectory(path) => format!("install -d -m 700 -o {user} -g {group} {}", quoted(path)),
        Fix::MakePrivate(path) => format!("chmod o-rwx {}", quoted(path)),
    }
}
