//! Starts logging, and builds its filter from the configured level.

use flotilla_config::Config;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

mod escape;
mod rate_limit;

use escape::EscapingWriter;
use rate_limit::LogLimiter;

/// Default log levels for libraries that log per message or per client.
const NOISY_LIBRARIES: [(&str, &str); 4] = [
    // Silence openraft, because it logs every failed RPC to an unreachable node. `flotilla_raft`
    // logs the relevant events.
    ("openraft", "off"),
    // Silence these two crates, because they log invalid client input as warnings or errors.
    ("rtc_dtls", "off"),
    ("rtc_sctp", "off"),
    // Silence the estimator, because it warns about a client's feedback without naming the client.
    ("goog_cc", "off"),
];

/// The crates to which a configured `debug` or `trace` level applies.
const OWN_CRATES: [&str; 6] = [
    "flotilla",
    "flotilla_node",
    "flotilla_signal",
    "flotilla_media",
    "flotilla_raft",
    "flotilla_storage",
];

type SetFilter = dyn Fn(EnvFilter) -> Result<(), tracing_subscriber::reload::Error> + Send + Sync;

/// Replaces the filter of the process's logger.
static SET_FILTER: std::sync::OnceLock<Box<SetFilter>> = std::sync::OnceLock::new();

/// Builds the filter for `level`, unless `RUST_LOG` overrides it.
///
/// # Errors
/// The filter is invalid.
pub fn env_filter(level: &str) -> anyhow::Result<EnvFilter> {
    // A filter would take a misspelt level for a module's name, and log nothing.
    let mut bare = level
        .split(',')
        .map(str::trim)
        .filter(|part| !part.contains('='));
    let is_level = |part: &str| {
        part == "warning" || part.parse::<tracing::level_filters::LevelFilter>().is_ok()
    };
    if let Some(word) = bare.find(|part| !is_level(part)) {
        anyhow::bail!("logging.level `{word}` is no level: use error, warn, info, debug or trace");
    }
    let given = std::env::var("RUST_LOG")
        .ok()
        .filter(|text| !text.is_empty());
    let level = given.as_deref().unwrap_or(level);
    EnvFilter::try_new(log_filter(level)).map_err(|error| {
        anyhow::anyhow!(
            "logging.level `{level}` is no level or filter ({error}): use `info`, for example"
        )
    })
}

/// Changes the level after [`start_logging`].
///
/// # Errors
/// The filter is invalid.
pub fn set_log_level(level: &str) -> anyhow::Result<()> {
    let filter = env_filter(level)?;
    Ok(SET_FILTER.get().map_or(Ok(()), |set| set(filter))?)
}

/// Starts rate-limited logging to standard error. `RUST_LOG` overrides `level`.
///
/// # Errors
/// Fails if the filter is invalid or logging is already initialized.
pub fn start_logging(level: &str, json: bool) -> anyhow::Result<()> {
    let coloured = !json && std::io::IsTerminal::is_terminal(&std::io::stderr());
    let logs = tracing_subscriber::fmt()
        .with_env_filter(env_filter(level)?)
        .with_writer(move || EscapingWriter::new(std::io::stderr(), coloured));
    let limiter = LogLimiter::default();
    let started = if json {
        let logs = logs.json().flatten_event(true).with_filter_reloading();
        let handle = logs.reload_handle();
        SET_FILTER.get_or_init(|| Box::new(move |filter| handle.reload(filter)));
        logs.finish().with(limiter.clone()).try_init()
    } else {
        let logs = logs.with_ansi(coloured).with_filter_reloading();
        let handle = logs.reload_handle();
        SET_FILTER.get_or_init(|| Box::new(move |filter| handle.reload(filter)));
        logs.finish().with(limiter.clone()).try_init()
    };
    started.map_err(|error| anyhow::anyhow!("logging cannot start: {error}"))?;
    // Use a thread, because logging starts before the async runtime and outlives it.
    let reporting = std::thread::Builder::new().name("log".into());
    reporting.spawn(move || {
        loop {
            std::thread::sleep(rate_limit::INTERVAL);
            limiter.report();
        }
    })?;
    Ok(())
}

/// Builds a log filter from a level or a filter string. Silences `NOISY_LIBRARIES`, unless the
/// string sets their level explicitly.
fn log_filter(level: &str) -> String {
    let level = level.trim();
    let mut filter = match level {
        "debug" | "trace" => {
            let ours = OWN_CRATES.map(|name| format!("{name}={level}"));
            format!("info,{}", ours.join(","))
        }
        "warning" => "warn".to_owned(),
        "" => "info".to_owned(),
        other => other.to_owned(),
    };
    for (library, most) in NOISY_LIBRARIES {
        if !filter.contains(library) && !matches!(filter.as_str(), "off" | "error") {
            filter.push_str(&format!(",{library}={most}"));
        }
    }
    filter
}

/// Logs one warning that lists the LiveKit configuration keys that are set but have no effect.
pub fn warn_of_ignored_keys(config: &Config) {
    if config.ignored.is_empty() {
        return;
    }
    let named: Vec<String> = config
        .ignored
        .iter()
        .map(|ignored| format!("{} ({})", ignored.path, ignored.because))
        .collect();
    tracing::warn!(
        keys = named.join(", "),
        "these configuration keys have no effect"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_filter_silences_noisy_libraries_unless_explicitly_configured() {
        assert!(log_filter("debug").contains("flotilla_media=debug"));
        assert_eq!(
            log_filter("warn,openraft=trace"),
            "warn,openraft=trace,rtc_dtls=off,rtc_sctp=off,goog_cc=off"
        );
        for level in ["error", "warn", "info", "debug", "trace", "warning"] {
            EnvFilter::try_new(log_filter(level)).expect("parses");
        }
    }
}
