//! The doctor's checks up to a join: address, TLS, token and WebSocket. The first failure ends them.

use std::time::Instant;

use anyhow::Context as _;
use flotilla_client::tunnel::Duplex;
use flotilla_client::{Joined, Refused, Server, resolve, system_tls};
use http::{Request, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Limited};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::{AlertDescription, CertificateError, Error as TlsError};

use super::media::Offered;
use super::{Doctor, Outcome, PORT_TIMEOUT, STEP_TIMEOUT, within};

/// A certificate with fewer days left has probably missed its automatic renewal.
const CERTIFICATE_DAYS_MIN: i64 = 14;
const BODY_BYTES_MAX: usize = 64 << 10;

type Step<T> = Result<(T, Outcome), Outcome>;

pub(super) fn parse(url: &str) -> anyhow::Result<Uri> {
    let uri = url.parse::<Uri>().ok();
    uri.filter(|uri| {
        matches!(uri.scheme_str(), Some("ws" | "wss" | "http" | "https")) && uri.query().is_none()
    })
    .with_context(|| {
        format!("`{url}` is not a URL such as ws://host:7880, ws://[::1]:7880 or wss://host")
    })
}

impl Doctor {
    /// Returns the media paths that the server offers, or `None` if no client can join.
    pub(super) async fn check_signalling(&mut self, uri: &Uri) -> Option<Offered> {
        let (server, stream) = self.require("address", connect(uri).await)?;
        let stream = self.require("tls", secure(server, stream).await)?;
        self.require("token", self.validate(uri, stream).await)?;
        self.require("websocket", self.join().await)
    }

    async fn validate(&self, uri: &Uri, stream: Box<dyn Duplex>) -> Step<()> {
        let path = format!("{}/rtc/validate", uri.path().trim_end_matches('/'));
        let response = within(STEP_TIMEOUT, self.get(uri, &path, stream)).await;
        let (status, body) = response.map_err(|error| {
            Outcome::failed(
                format!("GET {path}: {error:#}"),
                "Check that this is the port for HTTP, and whether the URL needs ws:// or wss://.",
            )
        })?;
        let remedy = match status.as_u16() {
            200 if body == "success" => {
                return Ok((
                    (),
                    Outcome::ok(format!("the server accepts the key {}", self.args.api_key)),
                ));
            }
            401 if body.contains("expired") => "Correct the clock of this host or of the node.",
            401 if body.contains("no access token") => {
                "Let the proxy pass the query of each request."
            }
            401 if body.contains("token") && self.args.api_secret == super::DEV_SECRET => {
                "This was the secret of `flotilla dev`. Give a pair from the nodes' `keys` with --api-key and --api-secret."
            }
            401 if body.contains("token") => {
                "Give a pair from the nodes' `keys` with --api-key and --api-secret."
            }
            301..=308 => "Use the URL that the redirect leads to. No SDK follows one.",
            500.. => UNAVAILABLE,
            400 if body.contains("HTTPS") => "This port expects TLS: use wss://.",
            _ if path.ends_with("/rtc/rtc/validate") => {
                "Remove /rtc from the URL. The SDKs add it."
            }
            404 if path != "/rtc/validate" => {
                "Let the proxy remove the URL's path before it passes a request on."
            }
            _ => {
                "No node has answered. Use the HTTP port, 7880 by default, and let a proxy pass /rtc and every path below it."
            }
        };
        Err(Outcome::failed(
            format!("GET {path}: {}", describe(status, &body)),
            remedy,
        ))
    }

    async fn get(
        &self,
        uri: &Uri,
        path: &str,
        stream: Box<dyn Duplex>,
    ) -> anyhow::Result<(StatusCode, String)> {
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        let request = Request::get(format!("{path}?access_token={}", self.participant()?.token))
            .header(
                header::HOST,
                uri.authority().context("the URL has no host")?.as_str(),
            );
        let (head, body) = sender
            .send_request(request.body(String::new())?)
            .await?
            .into_parts();
        let body = Limited::new(body, BODY_BYTES_MAX)
            .collect()
            .await
            .unwrap_or_default();
        Ok((
            head.status,
            String::from_utf8_lossy(&body.to_bytes()).into_owned(),
        ))
    }

    async fn join(&self) -> Step<Offered> {
        let started = Instant::now();
        let (joined, _, offered) = self.open().await?;
        let detail = format!(
            "joined room {} in {} ms",
            self.room,
            started.elapsed().as_millis()
        );
        joined.leave().await;
        Ok((offered, Outcome::ok(detail)))
    }

    /// Joins as a new participant.
    pub(super) async fn open(
        &self,
    ) -> Result<(Joined, flotilla_client::Options, Offered), Outcome> {
        let attempt = async {
            let options = self.participant()?;
            let mut joined = Joined::open(&options).await?;
            let candidates = within(STEP_TIMEOUT, joined.candidates()).await?;
            let offered = Offered::new(candidates, &joined.join);
            anyhow::Ok((joined, options, offered))
        };
        attempt.await.map_err(|error| match error.downcast_ref() {
            Some(Refused { status, body }) => {
                let remedy = match status.as_u16() {
                    401 => "Give every node the same `keys`.",
                    500.. => UNAVAILABLE,
                    _ => "Let the proxy pass the Upgrade and Connection headers, over HTTP/1.1.",
                };
                Outcome::failed(format!("the join gets {}", describe(*status, body)), remedy)
            }
            None => Outcome::failed(format!("{error:#}"), UNAVAILABLE),
        })
    }
}

const UNAVAILABLE: &str =
    "Run `flotilla admin status`, and check that the load balancer reaches the nodes.";

/// Quotes a response. A proxy's HTML page adds nothing to its status.
fn describe(status: StatusCode, body: &str) -> String {
    match body.trim() {
        text if text.is_empty() || text.starts_with('<') => status.to_string(),
        text => format!("{status}: {text:.200}"),
    }
}

async fn connect(uri: &Uri) -> Step<(Server, TcpStream)> {
    let server = within(STEP_TIMEOUT, resolve(&uri.to_string())).await;
    let server = server.map_err(|error| {
        Outcome::failed(
            error.to_string(),
            "Correct the name, or add its DNS record.",
        )
    })?;
    let address = server.address;
    let stream = within(PORT_TIMEOUT, TcpStream::connect(address))
        .await
        .map_err(|error| {
            Outcome::failed(
                format!("{address}: {error}"),
                format!(
                    "Check that the node or its load balancer runs, and open TCP port {}.",
                    address.port()
                ),
            )
        })?;
    let host = uri.host().unwrap_or_default();
    let outcome = if [".livekit.cloud", ".livekit.run"]
        .iter()
        .any(|part| host.contains(part))
    {
        Outcome::warning(
            format!("the Flutter SDK takes {host} for LiveKit Cloud"),
            "Choose another name.",
        )
    } else {
        Outcome::ok(format!("{address} accepts connections"))
    };
    Ok(((server, stream), outcome))
}

async fn secure(server: Server, stream: TcpStream) -> Step<Box<dyn Duplex>> {
    let Some(name) = server.tls_name else {
        let outcome = if server.address.ip().is_loopback() {
            Outcome::skipped("a loopback address needs none")
        } else {
            Outcome::warning(
                "tokens travel unencrypted, and pages on https:// cannot connect",
                "Set tls.cert_file or let a load balancer end TLS, and use wss://.",
            )
        };
        return Ok((Box::new(stream), outcome));
    };
    let handshake = async {
        anyhow::Ok(
            TlsConnector::from(system_tls())
                .connect(name.clone().try_into()?, stream)
                .await?,
        )
    };
    let stream = within(STEP_TIMEOUT, handshake).await.map_err(|error| {
        let remedy = certificate_remedy(&error, &name);
        Outcome::failed(
            error.to_string(),
            remedy
                .as_deref()
                .unwrap_or("Check that this port serves TLS, or use ws://."),
        )
    })?;
    let certificate = stream
        .get_ref()
        .1
        .peer_certificates()
        .and_then(<[_]>::first);
    let left = certificate.and_then(|der| {
        x509_parser::parse_x509_certificate(der)
            .ok()?
            .1
            .validity()
            .time_to_expiration()
    });
    let outcome = match left.map(|left| left.whole_days()) {
        Some(days @ ..CERTIFICATE_DAYS_MIN) => Outcome::warning(
            format!(
                "the certificate for {name} expires within {} days",
                days + 1
            ),
            "Renew it.",
        ),
        _ => Outcome::ok(format!("the certificate for {name} is valid")),
    };
    Ok((Box::new(stream), outcome))
}

const UNTRUSTED: &str = "Serve the full chain of a public authority. For a private one, set SSL_CERT_FILE to its readable PEM file.";

/// Returns what to do if a TLS handshake with `name` has failed for its certificate.
pub(super) fn certificate_remedy(error: &anyhow::Error, name: &str) -> Option<String> {
    use CertificateError::{ExpiredContext, NotValidForNameContext, NotValidYetContext};
    Some(
        match error
            .downcast_ref::<std::io::Error>()?
            .get_ref()?
            .downcast_ref()?
        {
            TlsError::InvalidCertificate(NotValidForNameContext { .. })
            | TlsError::AlertReceived(AlertDescription::UnrecognisedName) => {
                format!(
                    "Install a certificate for {name}. With tls.acme, `flotilla cluster status` says why there is none."
                )
            }
            TlsError::InvalidCertificate(ExpiredContext { .. } | NotValidYetContext { .. }) => {
                "Renew the certificate, or correct this host's clock.".to_owned()
            }
            TlsError::InvalidCertificate(_) => UNTRUSTED.to_owned(),
            _ => return None,
        },
    )
}
