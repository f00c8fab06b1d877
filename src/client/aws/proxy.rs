//! Handles proxies configured by environment variables. The SDK's HTTP client uses them for every endpoint.
//!
//! **Plain HTTP to a loopback address bypasses proxies.** Users never want a proxy for a local server, and a proxy that
//! cannot reach a local emulator causes confusing errors.
//!
//! **Errors name the proxy,** since "connection refused" may refer to the proxy instead of the service.

use std::net::IpAddr;

use aws_config::SdkConfig;
use http::Uri;
use hyper_util::client::proxy::matcher::Matcher;

/// Installs an HTTP client that ignores proxies if `endpoint` is a plain HTTP URL on a loopback host. A user-supplied
/// HTTP client is never replaced.
#[cfg(feature = "default-https-client")]
pub(crate) fn bypass_for_loopback(config: SdkConfig, endpoint: Option<&str>) -> SdkConfig {
    let is_plain_http_loopback =
        |uri: &Uri| uri.scheme_str() == Some("http") && uri.host().is_some_and(is_loopback_host);
    let direct = endpoint.and_then(|endpoint| endpoint.parse().ok()).is_some_and(|uri| is_plain_http_loopback(&uri));
    if !direct || config.http_client().is_some() {
        return config;
    }
    config.into_builder().http_client(aws_smithy_http_client::Builder::new().build_http()).build()
}

/// Returns `config` unchanged. Without the SDK's default HTTP client, the user's client decides about proxies.
#[cfg(not(feature = "default-https-client"))]
pub(crate) fn bypass_for_loopback(config: SdkConfig, _endpoint: Option<&str>) -> SdkConfig {
    config
}

/// Describes the proxy used for `endpoint` and the environment variable that sets it, for error messages. Returns
/// `None` if no proxy applies, including for a loopback endpoint that is reached directly.
///
/// An `endpoint` of `None` stands for the default AWS endpoint, which uses HTTPS. `env_var` looks up an environment
/// variable.
pub(crate) fn describe_proxy(endpoint: Option<&str>, env_var: impl Fn(&str) -> Option<String>) -> Option<String> {
    let uri = endpoint.and_then(|endpoint| endpoint.parse::<Uri>().ok()).unwrap_or_default();
    let (is_plain_http, host) = (uri.scheme_str() == Some("http"), uri.host().unwrap_or("amazonaws.com"));
    let non_empty_var = |name: &'static str| env_var(name).filter(|value| !value.is_empty()).map(|value| (name, value));
    let no_proxy =
        non_empty_var("NO_PROXY").or_else(|| non_empty_var("no_proxy")).map(|(_, hosts)| hosts).unwrap_or_default();
    if (is_plain_http && is_loopback_host(host)) || matches_no_proxy(host, &no_proxy) {
        return None;
    }
    let names = if is_plain_http { ["HTTP_PROXY", "http_proxy"] } else { ["HTTPS_PROXY", "https_proxy"] };
    let (name, proxy) = names.into_iter().chain(["ALL_PROXY", "all_proxy"]).find_map(non_empty_var)?;
    Some(format!("{} (from {name})", super::config::strip_userinfo(&proxy)))
}

fn is_loopback_host(host: &str) -> bool {
    let address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    host.eq_ignore_ascii_case("localhost") || address.is_ok_and(|address| address.is_loopback())
}

/// Returns whether the `NO_PROXY` value covers `host`, using the same matcher as the SDK's HTTP client.
fn matches_no_proxy(host: &str, no_proxy: &str) -> bool {
    // The matcher reports an exclusion only by returning no proxy, so it needs a dummy proxy.
    let matcher = Matcher::builder().all("http://proxy.invalid").no(no_proxy).build_lossy();
    format!("http://{host}").parse().is_ok_and(|uri| matcher.intercept(&uri).is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    // L3
    #[test]
    fn the_proxy_on_the_way_is_named_without_its_password() {
        let proxy = "http://user:secret@proxy:3128";
        let (http, https) = (Some("http://kinesis.test"), Some("https://kinesis.eu-west-1.amazonaws.com"));
        let table: [(_, &[(&str, &str)], _); 15] = [
            (None, &[], None),
            (None, &[("HTTPS_PROXY", proxy)], Some("http://proxy:3128 (from HTTPS_PROXY)")),
            (None, &[("HTTP_PROXY", proxy)], None),
            (https, &[("https_proxy", proxy)], Some("http://proxy:3128 (from https_proxy)")),
            (https, &[("ALL_PROXY", proxy)], Some("http://proxy:3128 (from ALL_PROXY)")),
            (https, &[("ALL_PROXY", proxy), ("NO_PROXY", "localhost, .amazonaws.com")], None),
            (https, &[("ALL_PROXY", proxy), ("NO_PROXY", "*")], None),
            (https, &[("ALL_PROXY", proxy), ("NO_PROXY", "aws.com")], Some("http://proxy:3128 (from ALL_PROXY)")),
            (https, &[("ALL_PROXY", proxy), ("NO_PROXY", "AmazonAWS.com")], None),
            (Some("http://192.0.2.7:4567"), &[("ALL_PROXY", proxy), ("NO_PROXY", "192.0.2.0/24")], None),
            (Some("http://[2001:db8::7]"), &[("ALL_PROXY", proxy), ("no_proxy", "2001:db8::7")], None),
            (None, &[("ALL_PROXY", proxy), ("NO_PROXY", ".amazonaws.com")], None),
            (http, &[("HTTP_PROXY", proxy)], Some("http://proxy:3128 (from HTTP_PROXY)")),
            (Some("http://127.0.0.1:4567"), &[("HTTP_PROXY", proxy), ("ALL_PROXY", proxy)], None),
            (Some("http://[::1]:4567"), &[("HTTP_PROXY", "")], None),
        ];
        for (endpoint, variables, named) in table {
            let variable = |name: &str| variables.iter().find(|(set, _)| *set == name).map(|(_, to)| (*to).to_owned());
            assert_eq!(describe_proxy(endpoint, variable).as_deref(), named, "{endpoint:?} {variables:?}");
        }
    }

    #[cfg(feature = "default-https-client")]
    mod direct {
        use std::{
            env,
            io::{Read, Write},
            net::TcpListener,
            process::Command,
            thread,
        };

        use super::super::*;
        use crate::{
            client::{
                aws::{
                    canned::Canned,
                    config::{AwsOverrides, KINESIS, load},
                },
                kinesis::{ListingCursor, SdkService, Service},
            },
            config::wire_format::WireFormat,
        };

        // L3
        #[test]
        fn only_a_server_on_this_host_is_reached_past_proxies_and_a_client_of_the_user_stays() {
            let changed =
                |endpoint| bypass_for_loopback(SdkConfig::builder().build(), endpoint).http_client().is_some();
            for (endpoint, direct) in [
                (Some("http://127.0.0.1:4567"), true),
                (Some("http://localhost:4566/"), true),
                (Some("http://[::1]:80"), true),
                (Some("http://localstack:4566"), false),
                (Some("https://localhost:4566"), false),
                (None, false),
            ] {
                assert_eq!(changed(endpoint), direct, "{endpoint:?}");
            }
            let canned = Canned::new([]);
            let config = bypass_for_loopback(canned.config().build(), Some("http://127.0.0.1:1"));
            assert!(format!("{:?}", config.http_client()).contains("Canned"));
        }

        /// Serves one empty response, and asks for it as a user's broker does.
        fn list_from_this_host() {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let endpoint = Some(format!("http://{}", listener.local_addr().unwrap()));
            thread::spawn(move || {
                let (mut stream, mut request) = (listener.accept().unwrap().0, [0; 4_096]);
                assert!(stream.read(&mut request).unwrap() > 0);
                stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}").unwrap();
                while stream.read(&mut request).is_ok_and(|read| read > 0) {}
            });
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let access = AwsOverrides { endpoint, region: None, test_credentials: true };
                let config = load(&access, KINESIS).await.unwrap();
                SdkService::new(&config, WireFormat::Json).list(ListingCursor::Stream("s")).await.unwrap();
            });
        }

        // L3
        #[test]
        fn a_server_on_this_host_is_reached_although_the_environment_names_a_dead_proxy() {
            const CHILD: &str = "KINESIS_STREAM_BEHIND_A_PROXY";
            if env::var(CHILD).is_ok() {
                return list_from_this_host();
            }
            let this = "client::aws::proxy::tests::direct::a_server_on_this_host_is_reached_although_the_environment_names_a_dead_proxy";
            let mut child = Command::new(env::current_exe().unwrap());
            for proxy in ["HTTP_PROXY", "ALL_PROXY"] {
                child.env(proxy, "http://127.0.0.1:9");
            }
            let ended = child.args(["--exact", this]).env(CHILD, "1").output().unwrap();
            let told = String::from_utf8_lossy(&ended.stdout);
            assert!(ended.status.success() && told.contains("1 passed"), "{told}");
        }
    }
}
