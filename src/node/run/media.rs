//! Second startup step: creates the node's lease and starts the media shards.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use flotilla_control::liveness::lease::Lease;
use flotilla_media::engine::EngineConfig;
use flotilla_media::peer::dtls::Certificate;
use flotilla_media::peer::ice::Candidate;
use flotilla_media::peer::sdp::codec::FormatSet;
use flotilla_net::udp::SharedPort;
use tokio::sync::mpsc;

use super::{ClientRuntime, Member, Start};
use crate::hub;
use crate::shard::{ShardEvent, Shards};

/// The running shards.
pub(super) struct Media {
    pub(super) shards: Arc<Shards>,
    pub(super) events: mpsc::Receiver<ShardEvent>,
}

impl Media {
    pub(super) fn start(
        start: &Start,
        member: &Member,
        port: SharedPort,
        clients: &ClientRuntime,
    ) -> anyhow::Result<Self> {
        let Start {
            config, addresses, ..
        } = start;
        // Create the lease that shards check before sending. It stays invalid until the renewal
        // task has completed a linearizable read.
        let lease = Lease::new(Instant::now());
        #[cfg(feature = "planted-bugs")]
        let lease = {
            let mut lease = lease;
            lease.is_unfenced = std::env::var("FLOTILLA_PLANTED").as_deref() == Ok("no-fence");
            lease
        };
        let mut engine = EngineConfig::new(
            start.id,
            start.boot,
            member.secrets.relays(),
            member.certificate.clone(),
            addresses
                .candidates
                .iter()
                .map(|ip| SocketAddr::new(*ip, port.address.port()))
                .collect(),
            [0; 32],
        );
        if config.connectivity.force_tcp {
            engine.candidates.clear();
        }
        if let Some(port) = addresses.ice_tcp_port {
            engine.candidates.extend(
                addresses
                    .candidates
                    .iter()
                    .map(|ip| Candidate::Tcp(SocketAddr::new(*ip, port))),
            );
        }
        engine.fresh_certificate = Arc::new(Certificate::generate()?);
        engine.rsa_bits_min = config.connectivity.dtls_rsa_min_bits;
        engine.has_congestion_control = config.connectivity.congestion_control.enabled;
        engine.audio_repair_wait = config.audio_repair_wait;
        engine.has_audio_copies = config.has_audio_copies;
        // The shards share the default budget.
        engine.cache_bytes_max /= port.shards.len();
        engine.packets_per_second = config.limit.packets_per_second;
        engine.data.messages_per_second = config.limit.data_messages_per_second;
        engine.data.slow_below_bps = config.slow_data_bps;
        engine.data.lossy_target_latency = config.connectivity.lossy_target_latency;
        engine.data.data_track_target_latency = config.connectivity.data_track_target_latency;
        if config.slow_data_bps == 0 && config.data_buffered_max > 0 {
            engine.data.reliable_bytes_max = config.data_buffered_max;
        }
        if let Some(codecs) = &config.enabled_codecs {
            engine.limits.formats = codecs.iter().fold(FormatSet::EMPTY, |set, codec| {
                set.with(&codec.mime, &codec.fmtp)
            });
        }
        engine.data.delays_sacks = true;
        let (statistics, reports) = mpsc::channel(crate::stats::REPORTS_MAX);
        let (shards, events) = Shards::start(
            port,
            &engine,
            (config.read_interval, config.limit.shard_load_percent),
            (&lease, &member.hub),
            &start.metrics,
            &statistics,
        )?;

        let group = member.group.clone();
        member.hub.connect(hub::Media {
            queues: shards
                .handles()
                .iter()
                .map(|one| one.fanouts.clone())
                .collect(),
            lease,
            state: Box::new(move || group.state()),
            runtime: clients.handle().clone(),
        });
        member.paths.start(&addresses.candidates, shards.handles());
        let sampling = member.stats.clone().run(
            shards.handles().to_vec(),
            engine.candidates,
            reports,
            start.metrics.clone(),
            member.history.measurer(),
        );
        clients.handle().spawn(sampling);
        let shards = Arc::new(shards);
        Ok(Self { shards, events })
    }
}
