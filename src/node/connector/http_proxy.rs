//! Selects the HTTP proxy for a webhook URL from `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`.
//!
//! The rules are those of Go's `http.ProxyFromEnvironment`. They differ from curl's: loopback is
//! never proxied, `NO_PROXY` may name ports, and `ALL_PROXY` has no effect.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use flotilla_config::Webhooks;
use flotilla_net::network::Network;
use http::uri::Authority;
use http::{HeaderValue, Uri};
use percent_encoding::percent_decode_str;
use tracing::warn;

pub(crate) struct Proxies {
    http: Option<Proxy>,
    https: Option<Proxy>,
    no_proxy: String,
}

pub(crate) struct Proxy {
    pub(crate) uri: Uri,
    /// The `Proxy-Authorization` header, if the proxy's URL has credentials.
    pub(crate) authorization: Option<HeaderValue>,
}

impl Proxies {
    pub(crate) fn new(environment: impl Fn(&str) -> Option<String>) -> Self {
        let read = |name: &str| {
            let values = [environment(name), environment(&name.to_lowercase())];
            values.into_iter().flatten().find(|value| !value.is_empty())
        };
        let proxy = |variable: &str| {
            let proxy = Proxy::parse(&read(variable)?);
            if proxy.is_none() {
                warn!(variable, "ignoring a malformed proxy URL");
            }
            proxy
        };
        Self {
            http: proxy("HTTP_PROXY"),
            https: proxy("HTTPS_PROXY"),
            no_proxy: read("NO_PROXY").unwrap_or_default().to_lowercase(),
        }
    }

    /// Returns the proxy for `uri`, or `None` for a direct connection.
    pub(crate) fn select(&self, uri: &Uri) -> Option<&Proxy> {
        let (proxy, default_port) = match uri.scheme_str()? {
            "http" => (self.http.as_ref()?, 80),
            "https" => (self.https.as_ref()?, 443),
            _ => return None,
        };
        let host = uri.host()?;
        let port = uri.port_u16().unwrap_or(default_port);
        let ip = Webhooks::literal_address(uri);
        let is_match = |entry: &str| {
            if let Some(network) = Network::parse(entry) {
                return ip.is_some_and(|ip| network.contains(ip));
            }
            entry
                .trim_start_matches('*')
                .parse::<Authority>()
                .is_ok_and(|entry| {
                    let suffix = format!(".{}", entry.host().trim_start_matches('.'));
                    (host == entry.host() || host.ends_with(&suffix))
                        && entry.port_u16().is_none_or(|only| only == port)
                })
        };
        let mut entries = self.no_proxy.split(',').map(str::trim);
        let is_direct = host == "localhost"
            || ip.is_some_and(|ip| ip.is_loopback())
            || entries.any(|entry| entry == "*" || is_match(entry));
        (!is_direct).then_some(proxy)
    }
}

impl Proxy {
    fn parse(text: &str) -> Option<Self> {
        let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
        let (credentials, address) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        let pair: Vec<_> = percent_decode_str(&format!("{user}:{password}")).collect();
        let header = format!("Basic {}", BASE64_STANDARD.encode(pair));
        Some(Self {
            uri: format!("{scheme}://{address}").parse().ok()?,
            authorization: if credentials.is_empty() {
                None
            } else {
                header.parse().ok()
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn webhook_proxy_is_bypassed_for_loopback_and_no_proxy_entries() {
        for (no_proxy, url, is_proxied) in [
            ("", "http://a.test", true),
            ("", "https://a.test", false),
            ("", "http://localhost:3000", false),
            ("", "http://[::1]", false),
            ("*", "http://a.test", false),
            ("b.test, A.test", "http://www.a.test", false),
            ("a.test", "http://data.test", true),
            (".a.test", "http://a.test", true),
            ("*.a.test", "http://www.a.test", false),
            ("a.test:80", "http://a.test", false),
            ("a.test:81", "http://a.test", true),
            ("10.0.0.0/8", "http://10.1.2.3", false),
        ] {
            let proxies = Proxies::new(|name| match name {
                "http_proxy" => Some("proxy:3128".to_owned()),
                "NO_PROXY" => Some(no_proxy.to_owned()),
                _ => None,
            });
            let selected = proxies.select(&Uri::from_static(url));
            assert_eq!(selected.is_some(), is_proxied, "{no_proxy} {url}");
        }
    }
}
