//! Executes the steps of a resume. [`flotilla_control::resume`] orders them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::request::Parts;
use flotilla_control::resume::{Client, Home, Record, Resume, Step, View};
use flotilla_model::participant::Participant;
use flotilla_signal::connect::{Connect, HttpError};
use flotilla_signal::quirks::quirks;
use flotilla_signal::session::Resuming;
use tokio::time::timeout_at;

use super::Shared;
use super::forwarder::{Arrived, Forwarded};
use super::rtc::{self, Admission};
use crate::clock::POLL_INTERVAL;

impl Shared {
    /// Finds or starts the session of a client that resumes, or passes the client on.
    pub(super) async fn resume(
        &self,
        connect: Connect,
        request: &mut Parts,
    ) -> Result<Admission, HttpError> {
        let sessions = &self.sessions;
        let forwarded = request.extensions.get::<Forwarded>();
        if self.drain.is_closed() && forwarded.is_none() {
            rtc::check(self, &connect)?;
        }
        let waited = forwarded.map_or(Duration::ZERO, |one| one.waited(&request.headers));
        let at = Instant::now();
        request.extensions.insert(Arrived { at, waited });
        let client = Client {
            room: rtc::room_of(&connect),
            identity: connect.claims.identity().into(),
            sid: (connect.parameters.reconnect.as_ref()).and_then(|one| one.sid.clone()),
            is_viewer: connect.claims.viewer.is_some(),
            reattaches: connect.parameters.reattaches.is_some(),
        };
        let mut resume = Resume::new(client.clone(), at, waited);
        loop {
            let state = self.group.state();
            let participant = sessions.find_here(&connect);
            let inbox = (sessions.hub).find(&client.room, &client.identity, client.sid.as_ref());
            let now = Instant::now();
            let step = resume.poll(&View {
                now,
                state: &state,
                record: participant.as_ref().map(|one| self.record(one, at)),
                has_session: inbox.is_some(),
                is_revoked: connect.claims.check_revocation(&state).is_err(),
                lacks_lease: !sessions.shards.lease().holds(now) && self.is_open(),
                hears_majority: self.hears_majority(),
                is_isolated: sessions.remote.is_isolated(&state),
            });
            match step {
                Step::FindRegion => {
                    if let Some(response) = self.place_in_region(&connect, request).await {
                        return Ok(Admission::Elsewhere(response));
                    }
                }
                Step::Wait => tokio::time::sleep(POLL_INTERVAL).await,
                Step::FindNode { prefers_home } => {
                    if let Some(response) =
                        self.place_on_node(&connect, request, prefers_home).await
                    {
                        return Ok(Admission::Elsewhere(response));
                    }
                    rtc::check(self, &connect)?;
                }
                Step::RegainContact(until) => {
                    _ = timeout_at(until.into(), sessions.remote.regain_contact()).await;
                }
                Step::FollowLog => sessions.hub.reach(self.group.state().revision).await,
                Step::ResumeViewer => {
                    if let Some(inbox) = sessions.resume_viewer(&connect).await {
                        return Ok(Admission::Joined(inbox));
                    }
                }
                Step::Read(until) => {
                    let read = sessions.remote.read_room(&client.room);
                    if let Ok(Ok(state)) = timeout_at(until.into(), read).await {
                        sessions.hub.reach(state.revision).await;
                    }
                }
                Step::Adopt(participant) => {
                    if let Some(inbox) = sessions.adopt(connect.clone(), participant) {
                        return Ok(Admission::Joined(inbox));
                    }
                }
                Step::Continue => {
                    let Connect { claims, parameters } = connect;
                    let resuming = Box::new(Resuming { claims, parameters });
                    let resumed = |inbox| Admission::Resumed(inbox, resuming);
                    return Ok(inbox.map_or(Admission::Refused(None), resumed));
                }
                // The forwarder then lets its client resume.
                Step::Refuse(_) if client.reattaches => return Ok(Admission::NotRestored),
                Step::Refuse(removal) => return Ok(Admission::Refused(removal)),
            }
        }
    }

    fn record<'a>(&self, participant: &'a Arc<Participant>, arrived: Instant) -> Record<'a> {
        let home = participant.home;
        let quirks = quirks(&participant.client, "", participant.permission.recorder);
        Record {
            participant,
            needs_stable_ssrcs: quirks.needs_stable_ssrcs,
            home: if home == self.node {
                Home::Here
            } else if self.mesh.is_alive(home, arrived.elapsed()) {
                Home::Responds
            } else if self.mesh.is_unreachable(home) {
                Home::Unreachable
            } else {
                Home::Silent
            },
        }
    }
}
