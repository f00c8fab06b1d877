//! The example `webhook` posts the earthquakes to a service behind the `limit_req` of nginx (B13), and a service behind
//! nginx is restarted (B3).

use std::{
    collections::BTreeSet,
    fs::{self, File},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use axum::{Router, extract::State, http::StatusCode, routing::post};
use futures::FutureExt;
use kinesis_stream::KinesisStream;
use kinesis_stream_support::earthquakes;
use rustix::process::Signal;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    process::{Child, Command},
    time::Instant,
};

use crate::{
    pager::Pager,
    process::{Folder, eventually, stop},
    restarts::{BAD, Consumer},
};

const QUAKES: usize = 1_707;

/// One process, which writes only to its own folder.
const CONFIG: &str = r"
daemon off;
master_process off;
pid NAME.pid;
events {}
http {
    client_body_temp_path body;
    fastcgi_temp_path fastcgi;
    proxy_temp_path proxy;
    scgi_temp_path scgi;
    uwsgi_temp_path uwsgi;
    SERVER
}
";

const LIMITED_PROXY: &str = r"
    log_format statuses $status;
    access_log statuses.log statuses;
    limit_req_zone $server_port zone=all:1m rate=50r/s;
    limit_req zone=all burst=50 nodelay;
    limit_req_status 429;
    server {
        listen FRONT;
        add_header Retry-After $arg_retry_after always;
        location / { proxy_pass http://BACK; }
    }
";

/// Answers 502 while the service is down.
const PROXY: &str = r"
    access_log off;
    server {
        listen FRONT;
        location / { proxy_pass http://unix:service.socket; }
    }
";

/// A service whose log lists what it has stored.
const LOGGING_SERVICE: &str = r"
    access_log off;
    log_format paths $uri;
    server {
        listen unix:service.socket;
        location = /health { return 200; }
        location = /BAD { return 500; }
        location / { access_log stored.log paths; return 204; }
    }
";

fn nginx(folder: &Folder, name: &str, server: &str) -> Child {
    let config = format!("{name}.conf");
    fs::write(folder.0.join(&config), CONFIG.replace("NAME", name).replace("SERVER", server)).unwrap();
    let mut nginx = Command::new("nginx");
    nginx.arg("-p").arg(&folder.0).args(["-c", &config, "-e", &format!("{name}.err")]);
    nginx.current_dir(&folder.0).kill_on_drop(true).spawn().unwrap()
}

/// Starts a server that listens on `FRONT`, and returns that address.
async fn proxy(folder: &Folder, server: &str) -> (Child, String) {
    let front = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().to_string();
    let nginx = nginx(folder, "proxy", &server.replace("FRONT", &front));
    eventually("nginx listens", async || TcpStream::connect(&front).await.is_ok()).await;
    (nginx, front)
}

#[derive(Default)]
struct Service {
    stored: Mutex<Vec<String>>,
    is_down: AtomicBool,
}

async fn store(State(service): State<Arc<Service>>, body: String) -> StatusCode {
    if service.is_down.load(Relaxed) {
        return StatusCode::SERVICE_UNAVAILABLE;
    }
    if !body.starts_with('{') {
        return StatusCode::BAD_REQUEST;
    }
    service.stored.lock().unwrap().push(body);
    StatusCode::NO_CONTENT
}

/// A backlog, and the service behind nginx.
struct Scene {
    _nginx: Child,
    pager: Pager,
    service: Arc<Service>,
    url: String,
    start: Instant,
}

impl Scene {
    async fn new() -> Self {
        let pager = Pager::with_shards("webhook", 4).await;
        let quakes = earthquakes::by_network().map(|(network, json)| (network.to_owned(), json.to_owned()));
        pager.kinesis.put_all("quakes", quakes).await;

        let service = Arc::new(Service::default());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let back = listener.local_addr().unwrap().to_string();
        let router = Router::new().route("/", post(store)).with_state(Arc::clone(&service));
        tokio::spawn(axum::serve(listener, router).into_future());

        let (nginx, front) = proxy(&pager.folder, &LIMITED_PROXY.replace("BACK", &back)).await;
        Self { _nginx: nginx, pager, service, url: format!("http://{front}/"), start: Instant::now() }
    }

    fn start(&self, log: &str) -> Child {
        let log = File::create(self.pager.folder.0.join(log)).unwrap();
        self.pager.command().env("WEBHOOK_URL", &self.url).stderr(log).spawn().unwrap()
    }

    fn stored(&self) -> BTreeSet<String> {
        self.service.stored.lock().unwrap().iter().cloned().collect()
    }

    async fn until_stored(&self, quakes: usize) {
        eventually(&format!("{quakes} earthquakes are stored"), async || self.stored().len() >= quakes).await;
    }

    /// Starts and stops three instances, one after another, and checks that remembered acks were used (A17).
    async fn stop_three_times(&self, signal: Signal) {
        let mut lines = Vec::new();
        for log in ["first.err", "second.err", "third.err"] {
            let instance = self.start(log);
            self.until_stored(self.stored().len() + 200).await;
            assert_eq!(stop(instance, signal).await.success(), signal == Signal::TERM);
            lines.extend(self.pager.folder.lines(log));
        }
        assert!(self.stored().len() < QUAKES);
        assert!(lines.iter().any(|line| line.contains("passes_over=") && !line.contains("passes_over=0")), "{lines:?}");
    }

    /// Waits for all earthquakes, stops the instances, and returns the keys of the dead letters.
    async fn finish(&self, instances: Vec<Child>) -> Vec<String> {
        self.until_stored(QUAKES / 2).await;
        self.until_stored(QUAKES).await;
        let statuses = self.pager.folder.lines("statuses.log");
        let refusals = statuses.iter().filter(|status| *status == "429").count();
        let repeats = self.service.stored.lock().unwrap().len() - QUAKES;
        println!("{:?}, {refusals} refusals, {repeats} repeats", self.start.elapsed());
        for instance in instances {
            assert!(stop(instance, Signal::TERM).await.success());
        }
        assert!(refusals > 0, "the limit was not reached");
        assert_eq!(self.stored(), earthquakes::EVENTS.lines().map(str::to_owned).collect());
        let letters = self.pager.kinesis.records("quakes-dead", "shardId-000000000000").await;
        letters.into_iter().map(|letter| letter.key).collect()
    }
}

#[tokio::test]
#[ignore = "needs nginx, and `.ci/build-copied-example webhook`"]
async fn all_earthquakes_are_stored() {
    let scene = Scene::new().await;
    assert!(scene.finish(vec![scene.start("only.err")]).await.is_empty());
}

#[tokio::test]
#[ignore = "needs nginx, and `.ci/build-copied-example webhook`"]
async fn each_earthquake_is_stored_once_over_three_sigterms_and_a_second_instance() {
    let scene = Scene::new().await;
    scene.stop_three_times(Signal::TERM).await;
    let fourth = scene.start("fourth.err");
    scene.pager.folder.line("fourth.err", "the sink is overloaded").await;
    assert!(scene.finish(vec![fourth, scene.start("beside.err")]).await.is_empty());
    scene.pager.folder.line("beside.err", "opened the shard").await;
    assert_eq!(scene.service.stored.lock().unwrap().len(), QUAKES);
}

#[tokio::test]
#[ignore = "needs nginx, and `.ci/build-copied-example webhook`"]
async fn no_earthquake_is_lost_over_three_kills() {
    let scene = Scene::new().await;
    scene.stop_three_times(Signal::KILL).await;
    assert!(scene.finish(vec![scene.start("fourth.err")]).await.is_empty());
}

#[tokio::test]
#[ignore = "needs nginx, and `.ci/build-copied-example webhook`"]
async fn all_earthquakes_are_stored_by_two_instances() {
    let scene = Scene::new().await;
    let first = scene.start("first.err");
    scene.until_stored(100).await;
    assert!(scene.finish(vec![first, scene.start("second.err")]).await.is_empty());
    scene.pager.folder.line("second.err", "the sink is overloaded").await;
}

#[tokio::test]
#[ignore = "needs nginx, and `.ci/build-copied-example webhook`"]
async fn with_retry_after_and_an_outage_only_a_malformed_record_becomes_a_dead_letter() {
    let mut scene = Scene::new().await;
    scene.url.push_str("?retry_after=1");
    scene.pager.kinesis.put_all("quakes", [("malformed".to_owned(), "no JSON".to_owned())]).await;
    let instance = scene.start("only.err");
    scene.until_stored(300).await;
    scene.service.is_down.store(true, Relaxed);
    scene.pager.folder.line("only.err", "the sink is unavailable").await;
    scene.service.is_down.store(false, Relaxed);
    scene.pager.folder.line("only.err", "a record was rejected").await;
    assert_eq!(scene.finish(vec![instance]).await, ["malformed"]);
}

async fn request(address: String, method: &str, path: String) -> anyhow::Result<()> {
    let (mut connection, mut response) = (TcpStream::connect(address).await?, String::new());
    connection.write_all(format!("{method} /{path} HTTP/1.0\r\n\r\n").as_bytes()).await?;
    connection.read_to_string(&mut response).await?;
    let status = response.split(' ').nth(1).unwrap_or_default();
    anyhow::ensure!(status.starts_with('2'), "/{path} answers {status}");
    Ok(())
}

// B3
#[tokio::test]
#[ignore = "needs nginx"]
async fn over_a_restart_of_the_service_only_the_bad_record_becomes_a_dead_letter() {
    let folder = Folder::new();
    let start_service = || nginx(&folder, "service", &LOGGING_SERVICE.replace("BAD", &BAD.to_string()));
    let service = start_service();
    let (_proxy, front) = proxy(&folder, PROXY).await;
    let checked = front.clone();
    let check = move || request(checked.clone(), "GET", "health".into());
    eventually("the service answers", async || check().await.is_ok()).await;
    let write = move |id: u32| request(front.clone(), "POST", id.to_string()).boxed();
    let mut consumer = Consumer::start(KinesisStream::reliable("quakes").sink_check(check), Arc::new(write)).await;

    assert!(stop(service, Signal::TERM).await.success());
    consumer.outlast_outage("/health answers 502").await;
    let _service = start_service();
    let expected = consumer.recover("answers 500").await;

    let mut stored: Vec<u32> = folder.lines("stored.log").iter().map(|path| path[1..].parse().unwrap()).collect();
    stored.sort_unstable();
    assert_eq!(stored, expected);
}
