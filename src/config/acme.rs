//! The `tls.acme` section: the names for which the cluster orders a certificate, and the authority.

use std::path::PathBuf;

use rustls::pki_types::ServerName;
use serde::Deserialize;

use super::ConfigError;

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// The number of names that Let's Encrypt puts into one certificate.
const DOMAINS_MAX: usize = 100;

/// What the cluster orders, and where.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
#[serde(default)]
pub struct AcmeConfig {
    /// In lower case, sorted, and not empty.
    pub domains: Vec<String>,
    /// The authority's directory.
    pub directory_url: String,
    /// The roots for the authority's own HTTPS, instead of the system's.
    pub ca_file: Option<PathBuf>,
}

impl Default for AcmeConfig {
    fn default() -> Self {
        Self {
            domains: Vec::new(),
            directory_url: LETS_ENCRYPT.to_owned(),
            ca_file: None,
        }
    }
}

/// Returns a name as certificates have it.
///
/// # Errors
/// Says why no TLS challenge can prove it.
pub fn domain(given: &str) -> Result<String, String> {
    match ServerName::try_from(given) {
        Ok(ServerName::DnsName(_)) if !given.contains('_') => {
            Ok(given.trim_end_matches('.').to_ascii_lowercase())
        }
        _ => Err(format!(
            "{given:?} is not a DNS name such as rtc.example.org; leave out any scheme, port or `*`, and write other letters than ASCII as `xn--`"
        )),
    }
}

impl AcmeConfig {
    /// Returns `None` if the section names no domain.
    pub(crate) fn resolve(mut self) -> Result<Option<Self>, ConfigError> {
        let wrong = |why: String| ConfigError::value("tls.acme.domains", why);
        let domains = self.domains.iter().map(|given| domain(given));
        self.domains = domains.collect::<Result<_, _>>().map_err(wrong)?;
        self.domains.sort();
        self.domains.dedup();
        if self.domains.len() > DOMAINS_MAX {
            return Err(wrong(format!("has more than {DOMAINS_MAX} names")));
        }
        let url = self.directory_url.parse::<http::Uri>();
        if !url.is_ok_and(|url| url.scheme_str() == Some("https")) {
            return Err(ConfigError::value(
                "tls.acme.directory_url",
                "must be a URL that begins with https://",
            ));
        }
        Ok((!self.domains.is_empty()).then_some(self))
    }
}
