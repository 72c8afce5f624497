// The call, built from `@livekit/components-react`: one tile per participant, the audio, and the viewer's controls.

import {
  RoomAudioRenderer,
  RoomContext,
  StartAudio,
  TrackToggle,
  useIsSpeaking,
  useParticipants,
  useTracks,
  VideoTrack,
  type TrackReference,
} from '@livekit/components-react';
import { Track, type Participant, type Room } from 'livekit-client';
import { useEffect, useState } from 'react';

import { Empty, NodeChip } from '../parts/basics';
import { homeOf } from './cluster';
import type { Demo } from './useDemo';

export function CallView({ demo, room }: { demo: Demo; room: Room }) {
  const report = (error: Error) => demo.setError(`The browser could not open the device: ${error.message}`);
  const openWindow = () => {
    const query = new URLSearchParams({ room: demo.settings.room });
    window.open(`?${query}`, '_blank', 'noopener,width=900,height=800');
  };
  return (
    <RoomContext.Provider value={room}>
      <Tiles demo={demo} />
      <RoomAudioRenderer />
      <div className="controls">
        <TrackToggle source={Track.Source.Camera} onDeviceError={report} disabled={demo.isConnecting}>
          Camera
        </TrackToggle>
        <TrackToggle source={Track.Source.Microphone} onDeviceError={report} disabled={demo.isConnecting}>
          Microphone
        </TrackToggle>
        <StartAudio label="Allow sound" />
        <button onClick={openWindow}>Open a second window</button>
        <button onClick={demo.leave} disabled={demo.isConnecting}>
          Leave
        </button>
      </div>
    </RoomContext.Provider>
  );
}

function Tiles({ demo }: { demo: Demo }) {
  const tracks = useTracks([Track.Source.Camera, Track.Source.ScreenShare, Track.Source.Unknown]);
  const videoOf = (participant: Participant) =>
    tracks.find(({ participant: { identity }, publication }) => {
      return identity === participant.identity && publication.kind === Track.Kind.Video && !publication.isMuted;
    });
  const participants = useParticipants()
    .filter((participant) => !participant.isLocal || videoOf(participant))
    .sort((one, other) => Number(one.isLocal) - Number(other.isLocal) || one.identity.localeCompare(other.identity));
  if (participants.length === 0) return <Empty>No participant has joined yet.</Empty>;
  return (
    <div className="tiles">
      {participants.map((participant) => (
        <Tile key={participant.identity} demo={demo} participant={participant} video={videoOf(participant)} />
      ))}
    </div>
  );
}

function Tile({ demo, participant, video }: { demo: Demo; participant: Participant; video?: TrackReference }) {
  const { identity, isLocal } = participant;
  const { frames } = demo;
  const [element, setElement] = useState<HTMLVideoElement | null>(null);
  useEffect(() => (element && !isLocal ? frames.follow(identity, element) : undefined), [element, identity]);
  // A camera that its participant turned off is not frozen.
  const isOff = ![...participant.videoTrackPublications.values()].some(({ isMuted }) => !isMuted);
  useEffect(() => {
    if (isOff) frames.forget(identity);
  }, [isOff, identity]);
  const isSpeaking = useIsSpeaking(participant);
  const home = homeOf(demo.view, identity);
  return (
    <article className={isSpeaking ? 'tile speaking' : 'tile'} data-identity={identity}>
      <div className="picture">
        {video ? <VideoTrack trackRef={video} ref={setElement} /> : isOff ? 'camera off' : 'waiting for video'}
        {frames.isFrozen(identity, demo.now) && <span className="badge">frozen</span>}
      </div>
      <footer>
        <strong>{demo.nameOf(identity)}</strong>
        {home !== undefined && <NodeChip id={home} nodes={demo.nodes} />}
      </footer>
    </article>
  );
}
