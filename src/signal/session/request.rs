//! Dispatches the client's signal requests, and handles metadata, track updates and simulated
//! scenarios.

use std::time::{Duration, Instant};

use flotilla_model::command::{Command, ParticipantUpdate, Reply};
use flotilla_model::id::TrackSid;
use flotilla_model::participant::LeaveReason;
use flotilla_model::unit::Size;
use livekit_protocol as proto;
use proto::leave_request::Action;
use proto::request_response::{Reason, Request};
use proto::signal_request::Message as ClientMessage;

use super::core::{Core, Flow};
use super::live::Live;
use super::proposals::Purpose;
use super::{CommitError, blobs, data_tracks, leave};
use crate::{convert, wire};

/// Maximum time for which `SimulateScenario` can make a client an active speaker.
const SPEECH_MAX: Duration = Duration::from_secs(60);

impl Live {
    pub(super) fn handle_request(
        &mut self,
        core: &mut Core,
        now: Instant,
        request: proto::SignalRequest,
    ) -> Flow {
        self.unconfirmed_change_at = None;
        match request.message {
            Some(ClientMessage::Offer(offer)) => self.handle_offer(core, offer),
            Some(ClientMessage::Answer(answer)) => self.handle_answer(core, answer),
            Some(ClientMessage::Trickle(trickle)) => self.handle_trickle(core, &trickle),
            Some(ClientMessage::AddTrack(request)) => self.add_track(core, request),
            Some(ClientMessage::Mute(request)) => self.handle_mute(core, request),
            Some(ClientMessage::Subscription(request)) => self.handle_subscription(core, &request),
            Some(ClientMessage::TrackSetting(request)) => self.handle_track_setting(core, &request),
            Some(ClientMessage::SubscriptionPermission(request)) => {
                self.handle_subscription_permission(core, &request);
            }
            Some(ClientMessage::Leave(leave)) => {
                return Flow::Leave(LeaveReason::from_client(leave.reason));
            }
            Some(ClientMessage::SyncState(state)) => return self.handle_sync_state(core, &state),
            Some(ClientMessage::Simulate(scenario)) => {
                return self.handle_simulate(core, now, scenario);
            }
            Some(ClientMessage::Ping(_) | ClientMessage::PingReq(_)) => {
                if let Some(pong) = wire::pong_for(&request, core.wall(now)) {
                    core.reply(pong);
                }
            }
            Some(ClientMessage::UpdateMetadata(request)) => self.handle_metadata(core, request),
            Some(ClientMessage::UpdateAudioTrack(request)) => {
                self.handle_audio_track(core, request)
            }
            Some(ClientMessage::UpdateVideoTrack(request)) => {
                self.handle_video_track(core, request)
            }
            #[expect(deprecated, reason = "older clients send it")]
            Some(ClientMessage::UpdateLayers(request)) => self.handle_layers(core, request),
            Some(ClientMessage::StoreDataBlobRequest(request)) => {
                blobs::handle_store(core, request)
            }
            Some(ClientMessage::GetDataBlobRequest(request)) => {
                self.blob_reads.handle_get(core, request)
            }
            Some(ClientMessage::PublishDataTrackRequest(request)) => {
                self.publish_data_track(core, request)
            }
            Some(ClientMessage::UnpublishDataTrackRequest(request)) => {
                data_tracks::unpublish(core, request)
            }
            Some(ClientMessage::UpdateDataSubscription(request)) => {
                self.update_data_subscription(core, &request)
            }
            None => core.discards.unknown_requests += 1,
        }
        Flow::Stay
    }

    fn handle_metadata(&mut self, core: &mut Core, request: proto::UpdateParticipantMetadata) {
        if let Err((reason, text)) = self.check_metadata(core, &request) {
            let id = request.request_id;
            core.respond(id, reason, text, Some(Request::UpdateMetadata(request)));
            return;
        }
        let some = |text: &String| (!text.is_empty()).then(|| text.clone());
        let update = ParticipantUpdate {
            name: some(&request.name),
            metadata: some(&request.metadata),
            attributes: request.attributes.clone().into_iter().collect(),
            permission: None,
            is_from_api: None,
            attribute_bytes_max: Some(core.config.limits.attribute_bytes_max()),
        };
        let command = Command::UpdateParticipant {
            room: core.room.clone(),
            identity: core.identity.clone(),
            update,
        };
        if !core.propose(command, Purpose::Metadata(request.clone())) {
            let id = request.request_id;
            let request = Some(Request::UpdateMetadata(request));
            core.respond(
                id,
                Reason::LimitExceeded,
                "too many changes at once",
                request,
            );
        }
    }

    fn check_metadata(
        &self,
        core: &Core,
        request: &proto::UpdateParticipantMetadata,
    ) -> Result<(), (Reason, &'static str)> {
        let limits = &core.config.limits;
        if !self.me.permission.can_update_metadata {
            return Err((Reason::NotAllowed, "may not update own metadata"));
        }
        if request.metadata.len() > limits.metadata_bytes_max {
            return Err((Reason::LimitExceeded, "metadata is too long"));
        }
        if request.name.len() > limits.name_bytes_max {
            return Err((Reason::LimitExceeded, "name is too long"));
        }
        let sizes = limits.attribute_sizes(&request.attributes);
        if sizes.iter().any(|(bytes, limit)| bytes > limit) {
            return Err((Reason::LimitExceeded, "attributes are too long"));
        }
        Ok(())
    }

    fn handle_audio_track(&mut self, core: &mut Core, request: proto::UpdateLocalAudioTrack) {
        let sid = TrackSid(request.track_sid.clone());
        let Some(track) = self.published.get_mut(&sid) else {
            let request = Some(Request::UpdateAudioTrack(request));
            core.respond(0, Reason::NotFound, "no such track", request);
            return;
        };
        let has = |feature: proto::AudioTrackFeature| request.features.contains(&(feature as i32));
        track.stereo = has(proto::AudioTrackFeature::TfStereo);
        track.disable_dtx = has(proto::AudioTrackFeature::TfNoDtx);
        track.features = convert::features(request.features.iter().copied());
        self.propose_track(core, &sid, Purpose::AudioTrack(request));
    }

    fn handle_video_track(&mut self, core: &mut Core, request: proto::UpdateLocalVideoTrack) {
        let sid = TrackSid(request.track_sid.clone());
        if self.published.get(&sid).is_none() {
            let request = Some(Request::UpdateVideoTrack(request));
            core.respond(0, Reason::NotFound, "no such track", request);
            return;
        }
        let size = Size {
            width: request.width,
            height: request.height,
        };
        self.set_size(&sid, size);
        self.propose_track(core, &sid, Purpose::VideoTrack(request));
    }

    /// Handles `UpdateVideoLayers`, with which older clients report new layer sizes.
    fn handle_layers(&mut self, core: &mut Core, request: proto::UpdateVideoLayers) {
        let sid = TrackSid(request.track_sid);
        let Some(codec) = self
            .published
            .get_mut(&sid)
            .and_then(|track| track.codecs.first_mut())
        else {
            return;
        };
        for layer in &mut codec.layers {
            let reported = request
                .layers
                .iter()
                .find(|reported| convert::quality(reported.quality) == layer.quality);
            if let Some(reported) = reported {
                layer.size = Size {
                    width: reported.width,
                    height: reported.height,
                };
                layer.bitrate_bps = reported.bitrate;
            }
        }
        self.propose_track(core, &sid, Purpose::Describe(sid.clone()));
    }

    /// Handles `SimulateScenario`, with which LiveKit's SDKs trigger events such as a node failure
    /// for testing.
    fn handle_simulate(
        &mut self,
        core: &mut Core,
        now: Instant,
        scenario: proto::SimulateScenario,
    ) -> Flow {
        use proto::simulate_scenario::Scenario;
        match scenario.scenario {
            Some(Scenario::SpeakerUpdate(seconds)) => {
                let seconds = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
                self.speech_until = Some(now + seconds.min(SPEECH_MAX));
                self.send_own_speech(core, 0.75);
                Flow::Stay
            }
            Some(Scenario::ServerLeave(true)) => {
                leave::send_leave(core, LeaveReason::ServerShutdown as i32, Action::Disconnect);
                Flow::Leave(LeaveReason::ServerShutdown)
            }
            Some(Scenario::LeaveRequestFullReconnect(true)) => {
                leave::force_reconnect(core, LeaveReason::Unknown)
            }
            // Simulate a node failure by closing the signal connection without a leave message.
            Some(Scenario::NodeFailure(true)) => {
                core.close_signal();
                Flow::Leave(LeaveReason::ServerShutdown)
            }
            Some(Scenario::Migration(true)) => {
                let reason = proto::DisconnectReason::Migration as i32;
                leave::send_leave(core, reason, Action::Resume);
                core.close_signal();
                self.wait_for_resume(now + core.config.resume_timeout);
                Flow::Stay
            }
            Some(Scenario::DisconnectSignalOnResume(on)) => {
                self.disconnect_on_resume = on.then_some(super::resume::Disconnect::AfterMessages);
                Flow::Stay
            }
            Some(Scenario::DisconnectSignalOnResumeNoMessages(on)) => {
                self.disconnect_on_resume = on.then_some(super::resume::Disconnect::AtOnce);
                Flow::Stay
            }
            Some(Scenario::SwitchCandidateProtocol(protocol)) => {
                self.fallback.handle_switch(core, protocol);
                Flow::Stay
            }
            Some(Scenario::SubscriberBandwidth(_)) => {
                core.respond(
                    0,
                    Reason::UnsupportedType,
                    "scenario is not supported",
                    None,
                );
                Flow::Stay
            }
            Some(_) | None => Flow::Stay,
        }
    }
}

pub(super) fn answer_metadata(
    core: &mut Core,
    request: proto::UpdateParticipantMetadata,
    result: Result<Reply, CommitError>,
) {
    let id = request.request_id;
    let request = Some(Request::UpdateMetadata(request));
    match result {
        Ok(_) => core.respond(id, Reason::Ok, "", request),
        Err(error) => core.respond_failed(id, &error, request),
    }
}

pub(super) fn answer_audio_track(
    core: &mut Core,
    request: proto::UpdateLocalAudioTrack,
    result: Result<Reply, CommitError>,
) {
    if let Err(error) = result {
        core.respond_failed(0, &error, Some(Request::UpdateAudioTrack(request)));
    }
}

pub(super) fn answer_video_track(
    core: &mut Core,
    request: proto::UpdateLocalVideoTrack,
    result: Result<Reply, CommitError>,
) {
    if let Err(error) = result {
        core.respond_failed(0, &error, Some(Request::UpdateVideoTrack(request)));
    }
}
