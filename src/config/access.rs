//! Validation of secrets, tokens and TLS files.
//!
//! An ineffective security setting, such as an empty token, is a startup error. The error message
//! includes the configuration key and the fix.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use super::file::{Demo, Tls};
use super::{ApiKey, Config, ConfigError, Secret, TlsFiles, Value, files};

/// Minimum length of API secrets in a cluster. LiveKit's examples use secrets this short.
pub(crate) const API_SECRET_MIN: usize = 6;
/// Minimum length of API secrets on a node with a public address. Any token holder could
/// brute-force a short secret offline.
const PUBLIC_API_SECRET_MIN: usize = 16;
/// Minimum length of the cluster secret, from which encryption keys are derived.
const CLUSTER_SECRET_MIN: usize = 16;
/// Minimum length of the admin token. It can be short, because each guess needs an RPC to the admin
/// port.
const ADMIN_TOKEN_MIN: usize = 8;
/// LiveKit's development API key, which SDK test suites assume.
pub const DEV_KEY: &str = "devkey";
/// The API secret of [`DEV_KEY`].
pub const DEV_SECRET: &str = "secret";

/// Configuration keys that enable authentication or TLS. An empty value would silently disable that
/// protection.
pub(crate) const SECURITY_KEYS: &[&str] = &[
    "tls.cert_file",
    "tls.key_file",
    "cluster.secret",
    "cluster.secret_file",
    "cluster.tls.cert_file",
    "cluster.tls.key_file",
    "cluster.tls.ca_file",
    "admin.token",
    "admin.token_file",
    "admin.tls.cert_file",
    "admin.tls.key_file",
    "admin.tls.client_ca_file",
];

pub(crate) const EMPTY: &str =
    "is empty, which disables the protection: set a value, or remove the key";

/// Refuses empty values for [`SECURITY_KEYS`], such as `token: ${UNSET_VARIABLE}`.
pub(crate) fn check_not_empty(root: &Value) -> Result<(), ConfigError> {
    for path in SECURITY_KEYS {
        let is_blank = |value: &Value| value.text().is_some_and(|text| text.trim().is_empty());
        if root
            .at(path)
            .is_some_and(|value| *value == Value::Null || is_blank(value))
        {
            return Err(ConfigError::value(path, EMPTY));
        }
    }
    Ok(())
}

/// Whether the key at `path` holds a secret. It may be inside an entry of a list.
pub(crate) fn is_secret(path: &str) -> bool {
    let name = path.rsplit('.').next().unwrap_or(path);
    [
        "secret",
        "secrets",
        "token",
        "password",
        "credential",
        "credentials_json",
        "access_key",
        "account_key",
    ]
    .iter()
    .any(|one| name.ends_with(one))
}

/// Refuses a secret of the form `${NAME}`. Nothing expands it, so its text would be the secret.
pub(crate) fn check_expanded(path: &str, value: &Value) -> Result<(), ConfigError> {
    match value {
        Value::Map(map) => map
            .iter()
            .try_for_each(|(name, one)| check_expanded(&crate::strict::join(path, name), one)),
        Value::List(items) => items.iter().try_for_each(|one| check_expanded(path, one)),
        Value::Text(text) if is_secret(path) || path.starts_with("keys.") => {
            check_no_variable(path, text)
        }
        _ => Ok(()),
    }
}

fn check_no_variable(path: &str, secret: &str) -> Result<(), ConfigError> {
    let secret = secret.trim();
    if secret.starts_with("${") && secret.ends_with('}') {
        let reason = "is a variable's name, which Flotilla does not expand: write the secret itself, or set the key through the environment";
        return Err(ConfigError::value(path, reason));
    }
    Ok(())
}

/// Refuses API secrets that are examples, or shorter than `length_min`.
pub(crate) fn check_api_keys(keys: &[ApiKey], length_min: usize) -> Result<(), ConfigError> {
    keys.iter()
        .try_for_each(|key| check_not_example("keys", &key.secret))?;
    check_length(keys, length_min)
}

/// Refuses the secrets that documentation shows, because everyone knows them.
fn check_not_example(path: &str, secret: &str) -> Result<(), ConfigError> {
    let secret = secret.to_lowercase().replace('_', "-");
    let is_placeholder = ["replace-me", "change-me", "changeme"]
        .iter()
        .any(|one| secret.contains(one));
    if is_placeholder || ["your-long-api-secret", "the-cluster-secret"].contains(&&*secret) {
        let reason =
            "has an example secret, which is public: use one that `flotilla generate-keys` prints";
        return Err(ConfigError::value(path, reason));
    }
    Ok(())
}

impl Config {
    /// Refuses weak API secrets on a node with a public address. Development mode and the demo are
    /// exempt.
    ///
    /// # Errors
    /// Returns an error that names the API key with the short secret.
    pub fn check_public(&self, addresses: &[IpAddr]) -> Result<(), ConfigError> {
        if self.development || self.demo || addresses.iter().all(is_private) {
            return Ok(());
        }
        self.check_secrets()
    }

    /// Returns the warning about an API secret that can be guessed. Development mode accepts any secret.
    /// A demo on loopback gets no warning, because only this machine can present a token to it.
    #[must_use]
    pub fn weak_secret(&self) -> Option<ConfigError> {
        let is_local_demo = self.demo && self.bind_addresses == [Ipv4Addr::LOCALHOST];
        if self.development || is_local_demo {
            return None;
        }
        self.check_secrets().err()
    }

    /// Checks that no API secret can be guessed.
    ///
    /// # Errors
    /// A secret is short, or an example.
    fn check_secrets(&self) -> Result<(), ConfigError> {
        check_api_keys(&self.keys, PUBLIC_API_SECRET_MIN)
    }
}

fn check_length(keys: &[ApiKey], length_min: usize) -> Result<(), ConfigError> {
    let Some(short) = keys.iter().find(|key| length(&key.secret) < length_min) else {
        return Ok(());
    };
    let reason = format!(
        "the secret of API key `{}` can be guessed: use at least {length_min} characters where clients connect \
         to this node. `flotilla generate-keys` prints a good one; `flotilla dev` accepts any",
        short.key
    );
    Err(ConfigError::value("keys", reason))
}

/// Returns whether the address is not routable on the internet.
fn is_private(address: &IpAddr) -> bool {
    let address = address.to_canonical();
    let IpAddr::V4(ip) = address else {
        return is_local(address);
    };
    // 100.64.0.0/10 is for carriers and overlay networks (RFC 6598).
    let is_shared = ip.octets()[0] == 100 && ip.octets()[1] & 0xc0 == 64;
    // The documentation ranges (RFC 5737) count as private, because test networks use them.
    is_local(address) || is_shared || ip.is_documentation()
}

/// Whether an address is loopback, link-local or private (RFC 1918, RFC 4193).
#[must_use]
pub fn is_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_private() || ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unique_local() || ip.is_unicast_link_local(),
    }
}

fn length(text: &str) -> usize {
    text.trim().chars().count()
}

pub(crate) fn check_demo(demo: &Demo) -> Result<(), ConfigError> {
    if demo.allow_kill && !demo.enabled {
        let reason = "has no effect without demo.enabled: remove it, or set demo.enabled to true";
        return Err(ConfigError::value("demo.allow_kill", reason));
    }
    Ok(())
}

/// Returns the username and password of the metrics port. Fails if only one of them is set.
pub(crate) fn metrics_credentials(
    username: Option<String>,
    password: Option<String>,
) -> Result<Option<(String, Secret)>, ConfigError> {
    let (missing, given) = match (username, password) {
        (None, None) => return Ok(None),
        (Some(user), Some(password)) => return Ok(Some((user, Secret(password)))),
        (Some(_), None) => ("prometheus.password", "prometheus.username"),
        (None, Some(_)) => ("prometheus.username", "prometheus.password"),
    };
    let reason = format!("is missing, but {given} is set: the metrics port needs both, or neither");
    Err(ConfigError::value(missing, reason))
}

pub(crate) fn cluster_secret(
    text: Option<String>,
    file: Option<&Path>,
) -> Result<Option<Secret>, ConfigError> {
    secret("cluster.secret", CLUSTER_SECRET_MIN, text, file)
}

pub(crate) fn previous_secrets(texts: Vec<String>) -> Result<Vec<Secret>, ConfigError> {
    let check = |text| {
        secret(
            "cluster.previous_secrets",
            CLUSTER_SECRET_MIN,
            Some(text),
            None,
        )
    };
    texts
        .into_iter()
        .filter_map(|text| check(text).transpose())
        .collect()
}

pub(crate) fn admin_token(
    text: Option<String>,
    file: Option<&Path>,
) -> Result<Option<Secret>, ConfigError> {
    // No header can carry the white space.
    let text = text.map(|text| text.trim().to_owned());
    let token = secret("admin.token", ADMIN_TOKEN_MIN, text, file)?;
    if token.as_ref().is_some_and(|token| token.0.contains('\n')) {
        let reason = "must be one line, without a comment";
        return Err(in_file(file, ConfigError::value("admin.token", reason)));
    }
    Ok(token)
}

/// Names the file that has a wrong secret, instead of the line that refers to it.
fn in_file(file: Option<&Path>, error: ConfigError) -> ConfigError {
    match file {
        Some(file) => ConfigError::At {
            place: file.display().to_string(),
            error: Box::new(error),
            hint: Default::default(),
        },
        None => error,
    }
}

/// Reads a secret from an inline value or a file, and checks its length.
pub(crate) fn secret(
    path: &str,
    length_min: usize,
    text: Option<String>,
    file: Option<&Path>,
) -> Result<Option<Secret>, ConfigError> {
    let text = match (text, file) {
        (Some(_), Some(_)) => {
            let reason = "set either the value or the file, not both";
            return Err(ConfigError::value(path, reason));
        }
        (Some(text), None) => text,
        (None, Some(file)) => files::text(file)?.trim().to_owned(),
        (None, None) => return Ok(None),
    };
    if length(&text) < length_min {
        let reason = format!(
            "must have at least {length_min} characters; `flotilla generate-keys` prints good ones"
        );
        return Err(in_file(file, ConfigError::value(path, reason)));
    }
    check_not_example(path, &text)?;
    check_no_variable(path, &text)?;
    Ok(Some(Secret(text)))
}

pub(crate) fn tls_files(
    section: &str,
    tls: Tls,
    needs_ca: bool,
) -> Result<Option<TlsFiles>, ConfigError> {
    let ca_file = tls.ca_file.or(tls.client_ca_file);
    match (tls.cert_file, tls.key_file, ca_file) {
        (None, None, None) => Ok(None),
        (Some(cert_file), Some(key_file), ca_file) if ca_file.is_some() || !needs_ca => {
            Ok(Some(TlsFiles {
                cert_file,
                key_file,
                ca_file,
                domain: tls.domain.unwrap_or_else(|| "flotilla".into()),
            }))
        }
        _ => Err(ConfigError::value(
            section,
            if needs_ca {
                "needs cert_file, key_file and ca_file together"
            } else {
                "needs cert_file and key_file together"
            },
        )),
    }
}
