//! As much of S3 as the archive needs, on loopback.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    fmt::Write,
    sync::{Arc, Mutex, MutexGuard},
};

use axum::{
    Router,
    body::Bytes,
    extract::State,
    http::{HeaderMap, Method, StatusCode, Uri},
    response::{IntoResponse, Response},
};
use percent_encoding::percent_decode_str;
use tokio::net::TcpListener;

pub(crate) const BUCKET: &str = "bucket";

#[derive(Default)]
pub(crate) struct Bucket {
    pub(crate) objects: BTreeMap<String, Bytes>,
    /// The bodies of the next responses to a copy. They have status 200, and nothing is copied.
    pub(crate) false_copies: VecDeque<&'static str>,
    /// The status and the code of every response.
    pub(crate) refusal: Option<(StatusCode, &'static str)>,
    /// The access key that has expired.
    pub(crate) expired_key: Option<&'static str>,
    /// Each put needs this header.
    pub(crate) demands: Option<&'static str>,
    /// The scopes of the signatures, as in `KEY/DAY/REGION/s3/aws4_request`.
    pub(crate) scopes: BTreeSet<String>,
}

pub(crate) struct S3Server {
    pub(crate) endpoint: String,
    bucket: Arc<Mutex<Bucket>>,
}

impl S3Server {
    pub(crate) async fn start() -> Self {
        let (listener, bucket) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::default());
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(
            axum::serve(listener, Router::new().fallback(respond).with_state(Arc::clone(&bucket))).into_future(),
        );
        Self { endpoint, bucket }
    }

    pub(crate) fn bucket(&self) -> MutexGuard<'_, Bucket> {
        self.bucket.lock().unwrap()
    }
}

fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8().unwrap().into()
}

fn key(path: &str) -> String {
    decoded(path).trim_start_matches('/').strip_prefix(BUCKET).unwrap().trim_start_matches('/').into()
}

fn error(status: StatusCode, code: &str) -> Response {
    (status, format!("<Error><Code>{code}</Code></Error>")).into_response()
}

async fn respond(
    State(bucket): State<Arc<Mutex<Bucket>>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let (mut bucket, path) = (bucket.lock().unwrap(), key(uri.path()));
    let header = |name| headers.get(name).map(|value| value.to_str().unwrap());
    bucket.scopes.insert(header("authorization").unwrap().split(['=', ',']).nth(1).unwrap().into());
    if let Some((status, code)) = bucket.refusal {
        return error(status, code);
    }
    if bucket.expired_key.is_some_and(|key| header("authorization").unwrap().contains(&format!("Credential={key}/"))) {
        return error(StatusCode::BAD_REQUEST, "ExpiredToken");
    }
    let found =
        |content| ([("etag", "\"1\""), ("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT")], content).into_response();
    match (method, header("x-amz-copy-source")) {
        (Method::PUT, Some(source)) => bucket.copy(&key(source), path),
        (Method::PUT, None) if bucket.demands.is_some_and(|name| header(name).is_none()) => {
            error(StatusCode::BAD_REQUEST, "InvalidRequest")
        }
        (Method::PUT, None) if header("if-none-match").is_some() && bucket.objects.contains_key(&path) => {
            error(StatusCode::PRECONDITION_FAILED, "PreconditionFailed")
        }
        (Method::PUT, None) => {
            bucket.objects.insert(path, body);
            found(Bytes::new())
        }
        (Method::POST, _) => bucket.delete(str::from_utf8(&body).unwrap()).into_response(),
        (Method::GET, _) if path.is_empty() => bucket.list(uri.query().unwrap()).into_response(),
        _ => bucket.objects.get(&path).cloned().map_or_else(|| error(StatusCode::NOT_FOUND, "NoSuchKey"), found),
    }
}

impl Bucket {
    fn copy(&mut self, from: &str, to: String) -> Response {
        if let Some(body) = self.false_copies.pop_front() {
            return body.into_response();
        }
        let Some(content) = self.objects.get(from).cloned() else { return error(StatusCode::NOT_FOUND, "NoSuchKey") };
        self.objects.insert(to, content);
        "<CopyObjectResult><ETag>1</ETag></CopyObjectResult>".into_response()
    }

    fn delete(&mut self, request: &str) -> String {
        let mut xml = String::from("<DeleteResult>");
        for (key, _) in request.split("<Key>").filter_map(|rest| rest.split_once("</Key>")) {
            self.objects.remove(key);
            write!(xml, "<Deleted><Key>{key}</Key></Deleted>").unwrap();
        }
        xml + "</DeleteResult>"
    }

    fn list(&self, query: &str) -> String {
        let query: HashMap<_, _> = query.split('&').filter_map(|pair| pair.split_once('=')).collect();
        let (prefix, mut entries) = (decoded(query["prefix"]), BTreeSet::new());
        for (key, content) in self.objects.iter().filter(|(key, _)| key.starts_with(&prefix)) {
            entries.insert(match key[prefix.len()..].split_once('/').filter(|_| query.contains_key("delimiter")) {
                Some((folder, _)) => format!("<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>"),
                None => format!(
                    "<Contents><Key>{key}</Key><Size>{}</Size>\
                     <LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
                    content.len()
                ),
            });
        }
        format!("<ListBucketResult>{}</ListBucketResult>", entries.into_iter().collect::<String>())
    }
}
