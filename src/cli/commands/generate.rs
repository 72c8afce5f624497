//! `flotilla config generate`: writes the files that all machines of a new cluster share.

use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use clap::Args;
use flotilla_config::files;
use flotilla_node::secret::random_text;
use tokio_rustls::rustls::pki_types::ServerName;

use super::print;

/// Where the package's service reads its files.
const INSTALLED: &str = "/etc/flotilla";
const ROOTS: &str = "acme-ca.pem";

#[derive(Args)]
pub(super) struct GenerateArgs {
    /// The DNS name that has the public addresses of all machines. The cluster gets its certificate from Let's Encrypt.
    #[arg(long, value_name = "NAME", value_parser = flotilla_config::acme_domain)]
    domain: String,
    /// The names or addresses at which the machines reach each other: one, or at least three.
    #[arg(required = true, value_name = "MACHINE", value_parser = machine)]
    machines: Vec<String>,
    /// The machines do not have their public addresses themselves, as in most clouds. Each then finds its own by STUN.
    #[arg(long)]
    behind_nat: bool,
    /// The directory of another ACME authority than Let's Encrypt.
    #[arg(long, value_name = "URL", env = "FLOTILLA_TLS_ACME_DIRECTORY_URL")]
    directory_url: Option<http::Uri>,
    /// PEM roots for the HTTPS of that directory. The files get a copy.
    #[arg(long, value_name = "FILE", env = "FLOTILLA_TLS_ACME_CA_FILE")]
    ca_file: Option<PathBuf>,
    /// A new folder for the files.
    #[arg(long, value_name = "FOLDER", default_value = "flotilla-config")]
    output: PathBuf,
}

/// Returns a host as it stands before a port.
fn machine(given: &str) -> Result<String, &'static str> {
    match ServerName::try_from(given) {
        Ok(_) if let Ok(ip) = given.parse::<std::net::Ipv6Addr>() => Ok(format!("[{ip}]")),
        Ok(_) => Ok(given.to_ascii_lowercase()),
        Err(_) => Err("write one host name or IP address, without a port or a user"),
    }
}

fn configuration(
    GenerateArgs {
        domain,
        machines,
        behind_nat,
        directory_url,
        ca_file,
        ..
    }: &GenerateArgs,
) -> String {
    let seeds = Vec::from_iter(machines.iter().map(|host| format!("\"{host}:7890\""))).join(", ");
    let count = machines.len();
    let directory = (directory_url.as_ref())
        .map_or_default(|url| format!("\n    directory_url: {:?}", url.to_string()));
    let roots =
        (ca_file.as_ref()).map_or_default(|_| format!("\n    ca_file: {INSTALLED}/{ROOTS}"));
    format!(
        "# All nodes use the same files in this folder. docs/config.md describes every key.
key_file: {INSTALLED}/keys.yaml
tls:
  acme:
    domains: [\"{domain}\"]{directory}{roots}
rtc:
  udp_port: 7882
  tcp_port: 443
  # Behind NAT, each node must find its public address by STUN.
  use_external_ip: {behind_nat}
turn:
  enabled: true
  domain: \"{domain}\"
  tls_port: 443
  # TURN reaches only the nodes' own media addresses. This permits private ones.
  allow_restricted_peer_cidrs: [10.0.0.0/8, 100.64.0.0/10, 172.16.0.0/12, 192.168.0.0/16, \"fc00::/7\"]
cluster:
  seeds: [{seeds}]
  bootstrap_expect: {count}
  secret_file: {INSTALLED}/cluster.secret
  data_dir: /var/lib/flotilla
admin:
  token_file: {INSTALLED}/admin.token
"
    )
}

pub(super) fn run(args: &GenerateArgs) -> anyhow::Result<()> {
    let GenerateArgs {
        domain,
        machines,
        output,
        ..
    } = args;
    let twice = (1..machines.len()).find(|index| {
        let name = machines[*index].trim_end_matches('.');
        (machines[..*index].iter()).any(|other| other.trim_end_matches('.') == name)
    });
    ensure!(
        twice.is_none(),
        "{} is named twice",
        machines[twice.unwrap_or(0)]
    );
    ensure!(
        machines.len() != 2,
        "two machines tolerate no failure: name one, or at least three"
    );
    ensure!(
        machines.len() == 1 || !machines.contains(domain),
        "{domain} leads to all machines, so name each by a name or an address of its own"
    );
    ensure!(
        (args.directory_url.iter()).all(|url| url.scheme_str() == Some("https")),
        "--directory-url must begin with https://"
    );
    let is_local = |host: &String| {
        let ip = host.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
        host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified())
    };
    ensure!(
        machines.len() == 1 || !machines.iter().any(is_local),
        "the other machines cannot reach a loopback or unspecified address"
    );
    ensure!(
        domain.contains('.') || args.directory_url.is_some(),
        "Let's Encrypt needs a public name, such as rtc.example.org"
    );
    let read = |path: &PathBuf| files::certificates(path).and_then(|_| files::text(path));
    let roots = args.ca_file.as_ref().map(read).transpose()?;
    // Other secrets would lock the operator out of a cluster that already runs.
    (std::fs::DirBuilder::new().mode(0o700).create(output)).with_context(|| {
        format!(
            "--output must name a new folder in an existing one, and {} cannot be created",
            output.display()
        )
    })?;
    let always = [
        ("flotilla.yaml", configuration(args)),
        (
            "keys.yaml",
            format!("API{}: {}\n", random_text(12), random_text(44)),
        ),
        ("cluster.secret", random_text(44) + "\n"),
        ("admin.token", random_text(44) + "\n"),
    ];
    for (name, text) in always.into_iter().chain(roots.map(|text| (ROOTS, text))) {
        let path = output.join(name);
        // A copy that is new in /etc/flotilla must be readable by the service's group. This folder keeps others out.
        let file = std::fs::File::options()
            .write(true)
            .create_new(true)
            .mode(0o640)
            .open(&path);
        (file.and_then(|mut file| file.write_all(text.as_bytes())))
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    let folder = format!("'{}'", output.to_string_lossy().replace('\'', r"'\''"));
    let [for_scp, for_ssh] =
        [&[][..], &['[', ']']].map(|bare| machines.join(" ").replace(bare, ""));
    let nat = if args.behind_nat {
        ""
    } else {
        "If the machines do not have their public addresses themselves, as in most clouds, start again with --behind-nat.\n"
    };
    print(&format!(
        "The configuration and its secrets are in {folder}. Keep a copy: backups open only with cluster.secret.
Your backend's API key and secret are in keys.yaml. Clients connect to wss://{domain}.
{nat}
Give {domain} the public address of each machine in DNS. Install the package, and open these ports on each machine:
  443/tcp   from everywhere: HTTPS, WebSocket, TURN, media without UDP, and the certificate's challenge
  7882/udp  from everywhere, including the other machines: media
  7890/tcp  from the other machines: consensus

Then copy the files, and start the nodes. That accepts the terms of the certificate authority:
  for n in {for_scp}; do scp {folder}/* root@$n:{INSTALLED}; done
  for n in {for_ssh}; do ssh root@$n systemctl enable --now flotilla; done
"
    ));
    Ok(())
}
