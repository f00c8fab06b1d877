//! A real Prometheus with the rules of `ops/`.

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
};

use kinesis_stream_support::programs::Subprocess;
use serde_json::Value;
use tokio::time::{Duration, sleep};

use crate::page;

/// The alerts that fire for this consumer.
pub(crate) async fn firing(prometheus: &str, consumer: &str) -> Option<String> {
    let (_, answer) = page::get(&format!("{prometheus}/api/v1/alerts")).await?;
    let answer: Value = serde_json::from_str(&answer).unwrap();
    let alerts = answer["data"]["alerts"].as_array()?.iter();
    let own = alerts.filter(|alert| alert["state"] == "firing" && alert["labels"]["consumer"] == consumer);
    let names: Vec<_> = own.filter_map(|alert| alert["labels"]["alertname"].as_str()).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

/// A Prometheus that scrapes the workers. Dropping this kills it.
pub(crate) struct Prometheus {
    pub(crate) url: String,
    _process: Subprocess,
}

impl Prometheus {
    /// `pages` has the address of each worker, with its consumer.
    pub(crate) async fn start(folder: &Path, pages: Vec<(&str, String)>) -> Self {
        let target = |(page, consumer): (&str, String)| {
            let address = page.trim_start_matches("http://").trim_end_matches('/');
            format!("      - {{ targets: ['{address}'], labels: {{ consumer: {consumer} }} }}\n")
        };
        let targets: Vec<String> = pages.into_iter().map(target).collect();
        let rules = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("ops/alerts.yml");
        let config = format!(
            "global: {{ scrape_interval: 1s, evaluation_interval: 5s }}\nrule_files: ['{}']\nscrape_configs:\n  \
             - job_name: kinesis-consumer\n    static_configs:\n{}",
            rules.display(),
            targets.concat()
        );
        let (file, log) = (folder.join("prometheus.yml"), folder.join("prometheus.log"));
        fs::write(&file, config).unwrap();
        let mut command = Command::new("prometheus");
        command
            .arg(format!("--config.file={}", file.display()))
            .arg(format!("--storage.tsdb.path={}", folder.join("tsdb").display()))
            .arg("--web.listen-address=127.0.0.1:0")
            .stderr(fs::File::create(&log).unwrap())
            .stdout(Stdio::null());
        let process = Subprocess::start(&mut command).expect("Prometheus is installed");
        loop {
            sleep(Duration::from_millis(50)).await;
            if let Some((_, rest)) = fs::read_to_string(&log).unwrap().split_once("msg=\"Listening on\" address=") {
                return Self { url: format!("http://{}", rest.split_whitespace().next().unwrap()), _process: process };
            }
        }
    }
}
