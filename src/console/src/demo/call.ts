// The LiveKit connections of one window: the viewer's, and one for each generated participant.

import { DisconnectReason, Room, RoomEvent, Track, VideoPresets } from 'livekit-client';

import { fetchToken, type ClusterNode } from './api';
import { generatedAudio, generatedVideo } from './generated';

/** What the viewer joins with. */
export interface Settings {
  room: string;
  identity: string;
  /** The node to connect to, or `null` for the page's choice. */
  node: number | null;
  source: 'none' | 'devices' | 'generated' | 'generated-720p';
}

const GENERATED_NAMES = ['Ada', 'Ben', 'Cleo', 'Dan', 'Eva'];
const GENERATED_COUNT_MIN = 3;
/** Generated participants send small videos, because one browser encodes and decodes all of them. */
const GENERATED_WIDTH = 320;
/** Widths of the viewer's generated video. They give two and three simulcast layers. */
const VIEWER_WIDTHS = { generated: 480, 'generated-720p': 1280 };

export class Call {
  /** The viewer's connection. The page shows and measures the video that arrives on it. */
  readonly room = new Room({
    adaptiveStream: false,
    dynacast: true,
    videoCaptureDefaults: { resolution: VideoPresets.h360.resolution },
  });
  readonly startedAt = Date.now();
  /** Releases the generated participants and tracks. */
  private cleanups: (() => void)[] = [];
  private hasEnded = false;

  constructor(
    private readonly settings: Settings,
    log: (text: string) => void,
  ) {
    this.room
      .on(RoomEvent.Connected, () => log(`connected to the room “${settings.room}”`))
      .on(RoomEvent.ParticipantConnected, ({ identity }) => log(`${identity} joined`))
      .on(RoomEvent.ParticipantDisconnected, ({ identity }) => log(`${identity} left`))
      .on(RoomEvent.SignalReconnecting, () => log('signal connection lost, resuming'))
      .on(RoomEvent.Reconnecting, () => log('reconnecting'))
      .on(RoomEvent.Reconnected, () => log('reconnected'))
      .on(RoomEvent.Disconnected, (reason) => {
        log(`disconnected (${DisconnectReason[reason ?? DisconnectReason.UNKNOWN_REASON]})`);
        this.release();
      });
  }

  /** Connects the viewer through `node`, or through the page's origin. */
  async join(node: ClusterNode | undefined): Promise<void> {
    await this.connect(this.room, this.settings.identity, node);
  }

  /** Publishes the viewer's source. */
  async publish(): Promise<void> {
    const { identity, source } = this.settings;
    const local = this.room.localParticipant;
    if (source === 'devices') await local.enableCameraAndMicrophone();
    if (source === 'devices' || source === 'none') return;
    const video = generatedVideo(identity, VIEWER_WIDTHS[source]);
    const audio = generatedAudio(identity);
    this.defer(video.stop);
    this.defer(audio.stop);
    await local.publishTrack(video.track, { source: Track.Source.Camera, simulcast: true, videoCodec: 'vp8' });
    await local.publishTrack(audio.track, { source: Track.Source.Microphone, dtx: false });
  }

  /** Connects a generated participant to each of `nodes`, and at least three in total. */
  async addGenerated(nodes: ClusterNode[]): Promise<void> {
    const names = GENERATED_NAMES.slice(0, Math.max(GENERATED_COUNT_MIN, nodes.length));
    const add = async (name: string, index: number) => {
      if (name === this.settings.identity || this.room.remoteParticipants.has(name)) return;
      const room = new Room({ adaptiveStream: false });
      await this.connect(room, name, nodes.length > 1 ? nodes[index % nodes.length] : undefined);
      const video = generatedVideo(name, GENERATED_WIDTH);
      this.defer(video.stop);
      this.defer(() => void room.disconnect());
      await room.localParticipant.publishTrack(video.track, {
        source: Track.Source.Camera,
        simulcast: false,
        videoCodec: 'vp8',
        degradationPreference: 'maintain-framerate',
      });
    };
    await Promise.all(names.map(add));
  }

  leave(): void {
    this.release();
    void this.room.disconnect();
  }

  private async connect(room: Room, identity: string, node: ClusterNode | undefined): Promise<void> {
    const base = node?.client_url ?? location.origin;
    const token = await fetchToken(base, this.settings.room, identity);
    if (this.hasEnded) throw new Error('the call has ended');
    await room.connect(base.replace(/^http/, 'ws'), token);
  }

  /** Runs `cleanup` when the call ends, or now if it has ended. */
  private defer(cleanup: () => void): void {
    if (this.hasEnded) cleanup();
    else this.cleanups.push(cleanup);
  }

  private release(): void {
    this.hasEnded = true;
    for (const cleanup of this.cleanups.splice(0)) cleanup();
  }
}
