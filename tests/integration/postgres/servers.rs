//! Servers that a test starts, breaks and ends: PostgreSQL and PgBouncer from Debian's packages, on loopback.

use std::{
    env, fs,
    net::{TcpListener, TcpStream},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{self, Child, Command, Stdio},
    sync::atomic::{AtomicU32, Ordering::Relaxed},
};

use kinesis_stream_support::unique;
use rustix::process::{Pid, Signal, geteuid, kill_process};

use crate::wire::eventually;

/// A folder that the user of the servers can write. They refuse to run as root.
struct Home {
    folder: PathBuf,
    /// The folder of PostgreSQL's programs.
    programs: PathBuf,
}

impl Home {
    fn new() -> Self {
        let home = env::temp_dir().join(unique("postgres"));
        fs::create_dir(&home).unwrap();
        fs::set_permissions(&home, fs::Permissions::from_mode(0o777)).unwrap();
        let versions = fs::read_dir("/usr/lib/postgresql").expect("apt install postgresql");
        let newest = versions.map(|version| version.unwrap().path().join("bin")).max().unwrap();
        Self { folder: home, programs: newest }
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(if geteuid().is_root() { "setpriv" } else { "env" });
        if geteuid().is_root() {
            command.args(["--reuid=postgres", "--regid=postgres", "--init-groups"]);
        }
        command.env("PATH", format!("{}:/usr/sbin:/usr/bin:/bin", self.programs.display())).env("HOME", &self.folder);
        command.arg(program).current_dir(&self.folder).stdout(Stdio::null());
        command
    }

    fn run(&self, program: &str, arguments: &str) {
        assert!(self.command(program).args(arguments.split(' ')).status().unwrap().success(), "{program} {arguments}");
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.folder));
    }
}

/// A port below those that the system assigns, so that no other test takes it while its server starts or is down.
fn free_port() -> u16 {
    static TRIED: AtomicU32 = AtomicU32::new(0);
    // Each process begins in another block of ports.
    let first = process::id() % 100 * 200;
    let mut ports = (0..20_000).map(|_| 10_000 + (first + TRIED.fetch_add(1, Relaxed)) % 20_000);
    let port = ports.find(|port| TcpListener::bind(format!("127.0.0.1:{port}")).is_ok());
    port.expect("a port is free").try_into().unwrap()
}

/// The command of `openssl` for a certificate without an authority.
pub(super) const SELF_SIGNED: &str =
    "req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=localhost -keyout server.key -out server.crt";

/// Only the role `guarded` needs a password, and the role `encrypted` needs TLS.
pub(super) struct Server {
    home: Home,
    pub(super) port: u16,
}

impl Server {
    pub(super) fn primary() -> Self {
        Self::create(Home::new())
    }

    /// A primary of another version, whose programs are in this folder.
    pub(super) fn of_programs(programs: &Path) -> Self {
        let mut home = Home::new();
        home.programs = programs.into();
        Self::create(home)
    }

    fn create(home: Home) -> Self {
        home.run("initdb", "--pgdata=data --username=postgres --auth=trust --encoding=UTF8 --no-locale --no-sync");
        let access = "host all guarded 127.0.0.1/32 scram-sha-256\nhost all,replication postgres 127.0.0.1/32 trust\n\
                      hostssl all encrypted 127.0.0.1/32 trust\n";
        fs::write(home.folder.join("data/pg_hba.conf"), access).unwrap();
        Self::start(home)
    }

    /// A server that admits only TLS, as Amazon RDS does. These commands of `openssl` make `server.crt` and
    /// `server.key`.
    pub(super) fn with_only_tls(commands: &[&str]) -> Self {
        Self::with_tls(commands, "hostssl")
    }

    fn with_tls(commands: &[&str], rule: &str) -> Self {
        let server = Self::primary();
        for command in commands {
            server.openssl(command);
        }
        let folder = server.home.folder.display();
        let tls = format!("ssl = on\nssl_cert_file = '{folder}/server.crt'\nssl_key_file = '{folder}/server.key'\n");
        fs::write(server.file("data/postgresql.auto.conf"), tls).unwrap();
        server.admit(rule);
        server
    }

    /// Returns what it prints.
    pub(super) fn openssl(&self, arguments: &str) -> String {
        let output = self.home.command("openssl").stdout(Stdio::piped()).args(arguments.split(' ')).output().unwrap();
        assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Restarts it with one rule in `pg_hba.conf`, of this type.
    pub(super) fn admit(&self, rule: &str) {
        fs::write(self.file("data/pg_hba.conf"), format!("{rule} all all 127.0.0.1/32 trust\n")).unwrap();
        self.control("restart");
    }

    /// Creates the superuser `admin`.
    pub(super) fn create_admin(&self) {
        self.home.run("createuser", &format!("--host=127.0.0.1 --port={} --username=postgres -s admin", self.port));
    }

    pub(super) fn file(&self, name: &str) -> String {
        self.home.folder.join(name).display().to_string()
    }

    pub(super) fn standby(&self) -> Self {
        let (home, source) = (Home::new(), format!("--host=127.0.0.1 --port={} --username=postgres", self.port));
        home.run("pg_basebackup", &format!("--pgdata=data {source} --write-recovery-conf --checkpoint=fast --no-sync"));
        Self::start(home)
    }

    fn start(home: Home) -> Self {
        let port = free_port();
        let sockets = home.folder.display();
        let settings = format!(
            "listen_addresses = '127.0.0.1'\nport = {port}\nunix_socket_directories = '{sockets}'\nfsync = off\n"
        );
        fs::write(home.folder.join("data/postgresql.conf"), settings).unwrap();
        let server = Self { home, port };
        server.control("start");
        server
    }

    pub(super) fn url(&self) -> String {
        format!("postgres://postgres@127.0.0.1:{}/postgres", self.port)
    }

    /// Runs `pg_ctl`.
    pub(super) fn control(&self, action: &str) {
        self.home.run("pg_ctl", &format!("--pgdata=data --log=log --wait --silent {action}"));
    }

    /// Restarts it as a standby.
    pub(super) fn demote(&self) {
        self.control("stop");
        self.home.run("touch", "data/standby.signal");
        self.control("start");
    }

    /// Sends a signal to the server and its children.
    pub(super) fn signal(&self, signal: Signal) {
        let Ok(file) = fs::read_to_string(self.home.folder.join("data/postmaster.pid")) else { return };
        let send = |pid: &str| _ = kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), signal);
        let parent = file.lines().next().unwrap();
        send(parent);
        let children = Command::new("pgrep").args(["--parent", parent]).output().unwrap().stdout;
        String::from_utf8(children).unwrap().lines().for_each(send);
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.signal(Signal::CONT);
        drop(self.home.command("pg_ctl").args(["--pgdata=data", "--mode=immediate", "stop"]).status());
    }
}

/// A PgBouncer that knows the user `guarded` with the password `right`.
pub(super) struct Bouncer {
    process: Child,
    pub(super) port: u16,
    _home: Home,
}

impl Bouncer {
    pub(super) async fn start(behind: &Server, settings: &str) -> Self {
        let (home, port) = (Home::new(), free_port());
        let settings = format!(
            "[databases]\npostgres = host=127.0.0.1 port={} user=postgres\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
             listen_port = {port}\nunix_socket_dir =\npool_mode = transaction\nauth_file = users\n{settings}\n",
            behind.port
        );
        fs::write(home.folder.join("pgbouncer.ini"), settings).unwrap();
        fs::write(home.folder.join("users"), "\"guarded\" \"right\"\n").unwrap();
        let process = home.command("pgbouncer").arg("pgbouncer.ini").stderr(Stdio::null()).spawn().unwrap();
        let bouncer = Self { process, port, _home: home };
        eventually("PgBouncer listens", async || TcpStream::connect(("127.0.0.1", port)).is_ok()).await;
        bouncer
    }
}

impl Drop for Bouncer {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

/// A server for one test, in place of the shared one. Like that one it offers TLS, and is behind a PgBouncer under
/// `.ci/with-pgbouncer`.
pub(super) struct Exclusive {
    bouncer: Option<Bouncer>,
    pub(super) server: Server,
}

impl Exclusive {
    pub(super) async fn start() -> Self {
        let server = Server::with_tls(&[SELF_SIGNED], "host");
        let bouncer = match env::var("EXACTLY_ONCE_PGBOUNCER") {
            Ok(settings) => Some(Bouncer::start(&server, &settings).await),
            Err(_) => None,
        };
        Self { bouncer, server }
    }

    pub(super) fn url(&self) -> String {
        match &self.bouncer {
            Some(bouncer) => format!("postgres://postgres@127.0.0.1:{}/postgres", bouncer.port),
            None => self.server.url(),
        }
    }
}
