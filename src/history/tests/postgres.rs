//! Starts Debian's PostgreSQL server in a temporary folder, on a Unix socket.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::process::Command;

use crate::store::Store;

pub(super) struct Server(tempfile::TempDir);

impl Server {
    pub(super) fn start() -> Self {
        let server = Self(tempfile::tempdir().expect("a folder"));
        let path = server.0.path();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o777)).expect("it is ours");
        server.run(
            "initdb",
            &[
                "--no-sync",
                "--auth=trust",
                "--username=test",
                "--encoding=UTF8",
                "data",
            ],
        );
        let options = format!("-c listen_addresses= -c fsync=off -k {}", path.display());
        server.run(
            "pg_ctl",
            &["start", "--pgdata=data", "--log=log", "--options", &options],
        );
        server
    }

    fn run(&self, program: &str, arguments: &[&str]) {
        let versions = std::fs::read_dir("/usr/lib/postgresql")
            .expect("`make setup` has installed PostgreSQL");
        let newest = versions
            .map(|entry| entry.expect("is readable").path())
            .max();
        let program = newest.expect("a version").join("bin").join(program);
        let mut command = Command::new("setpriv");
        // PostgreSQL refuses to run as root.
        if self.0.path().metadata().expect("exists").uid() == 0 {
            command.args(["--reuid=65534", "--regid=65534", "--clear-groups"]);
        }
        let output = command
            .arg(program)
            .args(arguments)
            .current_dir(self.0.path())
            .output();
        let output = output.expect("the program starts");
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    pub(super) fn database(&self, name: &str) -> Store {
        let host = self.0.path().to_string_lossy();
        self.run("createdb", &["--host", &host, "--username=test", name]);
        Store::remote(&format!("postgres://test@localhost/{name}?host={host}"))
            .expect("the URL is valid")
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.run("pg_ctl", &["stop", "--pgdata=data", "--mode=immediate"]);
    }
}
