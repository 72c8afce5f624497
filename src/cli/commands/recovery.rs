//! `flotilla cluster backup`, `restore` and `recover`.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::Args;
use flotilla_config::Config;
use flotilla_node::backup::Backup;
use flotilla_node::run::Recovered;
use flotilla_node::telemetry;

use super::{ConfigArgs, print, runtime};

/// Number of catalog entries that `restore` names.
const ENTRIES_LISTED_MAX: usize = 20;

#[derive(Args)]
pub(super) struct FileArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// The backup file.
    #[arg(value_name = "BACKUP")]
    file: PathBuf,
}

#[derive(Args)]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    backup: FileArgs,
    /// Restore a backup of version 0.2.0 or earlier whose cluster secret is lost. Newer backups need their secret.
    #[arg(long)]
    accept_other_secret: bool,
}

pub(super) fn backup(args: &FileArgs) -> anyhow::Result<()> {
    let config = args.config.load(&[])?;
    let path = args.file.display();
    ensure!(!args.file.exists(), "{path} exists: choose a new name");
    let admin = super::cluster::admin_args(&config, &["status"])?;
    let bytes = runtime()?.block_on(super::admin::download_backup(&admin))?;
    let header = Backup::decode(&bytes).context("the node's backup")?.header;
    write_durably(&args.file, &bytes).with_context(|| format!("cannot write {path}"))?;
    let protection = match (header.is_sealed(), config.has_lasting_secret) {
        (false, _) => "The node runs an earlier release, so the file is not encrypted.",
        (true, true) => {
            "Keep the configuration too: the file opens only with today's cluster.secret."
        }
        (true, false) => {
            "Keep the configuration too: the file opens only with one of today's API secrets."
        }
    };
    print(&format!(
        "Wrote {path}: region `{}` of cluster `{}`, with {} at log index {}.\n\
         A restore of it loses every later change. {protection}\n",
        header.region,
        header.cluster_name,
        rooms(header.rooms),
        header.log_index,
    ));
    ensure!(
        !header.lacks_usage,
        "the backup has no usage, because the history does not answer; all else is in it"
    );
    Ok(())
}

/// Writes a file that only its owner can read. The file gets its name once it is complete.
fn write_durably(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut partial = path.as_os_str().to_owned();
    partial.push(format!(".partial-{}", std::process::id()));
    let mut file = (File::options().write(true).create_new(true).mode(0o600)).open(&partial)?;
    let written = file.write_all(bytes).and_then(|()| file.sync_all());
    if let Err(error) = written.and_then(|()| fs::rename(&partial, path)) {
        let _ = fs::remove_file(&partial);
        return Err(error);
    }
    let absolute = std::path::absolute(path)?;
    File::open(absolute.parent().unwrap_or(&absolute))?.sync_all()
}

pub(super) fn restore(args: &RestoreArgs) -> anyhow::Result<()> {
    let accepts_other_secret = args.accept_other_secret;
    let args = &args.backup;
    let config = args.config.load(&[])?;
    let path = args.file.display();
    telemetry::logs::start_logging("warn", false)?;
    let bytes = fs::read(&args.file).with_context(|| format!("cannot read {path}"))?;
    let backup = Backup::decode(&bytes).with_context(|| format!("cannot restore {path}"))?;
    let restored = runtime()?.block_on(flotilla_node::run::restore(
        &config,
        backup,
        accepts_other_secret,
    ))?;
    let mut lost = format!(
        "Lost: every change since the backup was taken, {} ago, token revocations included.\n\
         Rooms that were deleted since then are back, and webhooks may be sent again.",
        age(&restored)
    );
    if restored.lacks_catalog {
        lost += "\nThe catalog is lost, with its ingresses, SIP trunks and dispatch rules, because the backup has another cluster secret.";
    } else if let total @ 1.. = restored.records.len() + restored.credentials.len() {
        lost += "\nThese records and their secrets are valid, even if you have deleted or disabled them since:";
        let records = restored.records.iter().take(ENTRIES_LISTED_MAX);
        // No credential may come back unnamed.
        for record in records.chain(&restored.credentials) {
            lost += &format!("\n  {record}");
        }
        lost += &format!(
            "\nRecords in total: {total}. List them with the server API or `flotilla project`, and delete them again where needed."
        );
    }
    if config.is_single && matches!(config.bus, Some(flotilla_config::BusConfig::Redis(_))) {
        lost += "\nAt the start, the copy in Redis adds the records that were created since the backup.";
    }
    report(&config, &restored, &lost);
    Ok(())
}

pub(super) fn recover(args: &ConfigArgs) -> anyhow::Result<()> {
    let config = args.load(&[])?;
    telemetry::logs::start_logging("warn", false)?;
    let recovered = runtime()?.block_on(flotilla_node::run::recover(&config))?;
    let lost = format!(
        "Lost: any change that had not reached this node. Its last change is {} old.\n\
         A change that was in progress during the failure may have taken effect.",
        age(&recovered)
    );
    report(&config, &recovered, &lost);
    Ok(())
}

fn report(config: &Config, recovered: &Recovered, lost: &str) {
    print(&format!(
        "Node {} is now the only voter of region `{}`, with {}.\n{lost}\n",
        config.node_id,
        config.region,
        rooms(recovered.rooms),
    ));
    if !recovered.unreachable_voters.is_empty() {
        let ids: Vec<_> = recovered
            .unreachable_voters
            .iter()
            .map(ToString::to_string)
            .collect();
        print(&format!(
            "Former voters that did not answer: {}. If they still run, stop them now, because their further changes will be lost.\n",
            ids.join(", ")
        ));
    }
    if let Some(path) = &recovered.set_aside {
        print(&format!(
            "The previous log is kept in {}.\n",
            path.display()
        ));
    }
    if recovered.lacks_certificate {
        print(
            "The backup has another cluster secret, so this region gets a new DTLS certificate.\n\
             If other regions run, copy dtls.pem from one of their data directories before the start.\n",
        );
    }
    print(
        "Start this node as usual within ten minutes, then the others. They join as new learners.\n",
    );
}

fn rooms(count: usize) -> String {
    format!("{count} room{}", if count == 1 { "" } else { "s" })
}

fn age(recovered: &Recovered) -> String {
    match recovered.age.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} minutes", seconds / 60),
        seconds => format!("{} hours", seconds / 3600),
    }
}
