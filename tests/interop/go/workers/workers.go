package main

// Stand-ins for egress 1.14, ingress 1.5 and sip of August 2026. They use the bus and join rooms as those do, but process no media.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/livekit/protocol/egress"
	"github.com/livekit/protocol/ingress"
	lk "github.com/livekit/protocol/livekit"
	"github.com/livekit/protocol/rpc"
	"github.com/livekit/protocol/sip"
	"github.com/livekit/protocol/utils/guid"
	"github.com/livekit/psrpc"
	"github.com/livekit/psrpc/pkg/bus/redisbus"
	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/logging"
	"google.golang.org/protobuf/proto"
)

var background = context.Background()

func now() int64 { return time.Now().UnixNano() }

func init() { logging.Disable() }

type worker struct {
	journal
	link    *balancer
	bus     psrpc.MessageBus
	io      rpc.IOInfoClient
	clients sync.Map
}

// newWorker connects through these nodes, by default all: it then publishes on one node and subscribes on another.
func newWorker(through []int) *worker {
	if through == nil {
		through = []int{0, 1, 2}
	}
	w := &worker{link: newBalancer(through...)}
	options := &redis.UniversalOptions{Addrs: []string{w.link.Addr().String()}, Password: setup.Password}
	if setup.Sentinels != nil {
		options.Addrs, options.MasterName, options.SentinelPassword = setup.Sentinels, "bus", setup.Password
	} else if setup.RedisCluster != nil {
		options.Addrs = setup.RedisCluster
	}
	connection := redis.NewUniversalClient(options)
	check(connection.Ping(background).Err())
	w.bus = redisbus.New(connection)
	w.io = must(rpc.NewIOInfoClient(w.bus))
	return w
}

// enter joins with the server's token if it sent one, as the real workers do.
func (w *worker) enter(given, own string) (*client, error) {
	c, err := join(cmp.Or(given, own))
	if err == nil {
		w.clients.Store(c, nil)
	}
	return c, err
}

// die closes every connection, without a last message.
func (w *worker) die() {
	w.link.Close()
	w.link.cut()
	for c := range w.clients.Range {
		c.(*client).Close()
	}
}

type egressWorker struct {
	*worker
	rpc.EgressHandlerServerImpl // the methods without a topic
	handlers                    rpc.EgressHandlerServer
	jobs                        sync.Map
	full                        atomic.Bool // makes no bids
	unlisted                    atomic.Bool // lists no jobs
	skipsJoin                   atomic.Bool // joins no rooms, so that a job outlives its room's node
}

type egressJob struct {
	sync.Mutex
	info *lk.EgressInfo
	stop context.CancelFunc
}

func (j *egressJob) change(edit func(*lk.EgressInfo)) *lk.EgressInfo {
	j.Lock()
	defer j.Unlock()
	j.info.UpdatedAt = now()
	edit(j.info)
	return proto.CloneOf(j.info)
}

func newEgress(through ...int) *egressWorker {
	w := &egressWorker{worker: newWorker(through)}
	w.handlers = must(rpc.NewEgressHandlerServer(w, w.bus))
	server := must(rpc.NewEgressInternalServer(w, w.bus))
	check(errors.Join(server.RegisterListActiveEgressTopic(""), server.RegisterStartEgressTopic("")))
	pause(0.5)
	return w
}

func (w *egressWorker) ListActiveEgress(context.Context, *rpc.ListActiveEgressRequest) (*rpc.ListActiveEgressResponse, error) {
	list := new(rpc.ListActiveEgressResponse)
	if w.unlisted.Load() {
		return list, nil
	}
	for id := range w.jobs.Range {
		list.EgressIds = append(list.EgressIds, id.(string))
	}
	return list, nil
}

func (w *egressWorker) StartEgressAffinity(context.Context, *rpc.StartEgressRequest) float32 {
	if w.full.Load() {
		return -1
	}
	for range w.jobs.Range {
		return 1
	}
	return 0.5
}

func (w *egressWorker) StartEgress(_ context.Context, request *rpc.StartEgressRequest) (*lk.EgressInfo, error) {
	w.note("StartEgress", request)
	id := request.EgressId
	info := &lk.EgressInfo{EgressId: id, RoomId: request.RoomId, StartedAt: now(), UpdatedAt: now()}
	// The request has the same field name in both messages.
	from, to := proto.CloneOf(request).ProtoReflect(), info.ProtoReflect()
	field := from.WhichOneof(from.Descriptor().Oneofs().ByName("request"))
	to.Set(to.Descriptor().Fields().ByName(field.Name()), from.Get(field))
	inner := from.Get(field).Message().Interface()
	info.RoomName, _ = toDoc(inner).at("room_name").value.(string)
	switch r := inner.(type) {
	case *lk.StartEgressRequest:
		egress.RedactStartEgressRequest(r)
	case *lk.TrackEgressRequest:
		egress.RedactDirectOutputs(r)
	case egress.EncodedOutput:
		egress.RedactEncodedOutputs(r)
	}
	if web := request.GetWeb(); web != nil && web.Url == "" {
		return nil, psrpc.NewErrorf(psrpc.InvalidArgument, "no url")
	}
	running, stop := context.WithCancel(background)
	job := &egressJob{info: proto.CloneOf(info), stop: stop}
	if _, known := w.jobs.LoadOrStore(id, job); known {
		return nil, psrpc.NewErrorf(psrpc.AlreadyExists, "this job runs already")
	}
	check(errors.Join(w.handlers.RegisterStopEgressTopic(id), w.handlers.RegisterUpdateStreamTopic(id)))
	if _, err := w.io.CreateEgress(background, info, psrpc.WithRequestTimeout(15*time.Second)); err != nil {
		w.forget(id)
		return nil, err
	}
	go w.record(running, job, id, info.RoomName, request.Token)
	return info, nil
}

func (w *egressWorker) forget(id string) {
	w.handlers.DeregisterStopEgressTopic(id)
	w.handlers.DeregisterUpdateStreamTopic(id)
	w.jobs.Delete(id)
}

func (w *egressWorker) record(running context.Context, job *egressJob, id, room, jwt string) {
	pause(0.3)
	var roomClosed chan struct{}
	if room != "" && !w.skipsJoin.Load() {
		c, err := w.enter(jwt, must(egress.BuildEgressToken(id, apiKey, apiSecret, room)))
		if err != nil {
			w.forget(id)
			w.report(job.change(func(i *lk.EgressInfo) { i.SetFailed(err) }))
			return
		}
		defer c.leave()
		roomClosed = c.gone
	}
	w.report(job.change(func(i *lk.EgressInfo) { i.Status = max(i.Status, lk.EgressStatus_EGRESS_ACTIVE) }))
	select {
	case <-running.Done():
	case <-roomClosed:
	}
	w.report(job.change(func(i *lk.EgressInfo) { i.Status = lk.EgressStatus_EGRESS_ENDING }))
	pause(0.5)
	w.forget(id) // a real job also ends before its last update has arrived
	w.report(job.change(func(i *lk.EgressInfo) {
		i.SetComplete()
		i.FileResults = []*lk.FileInfo{{Filename: "a.mp4", Size: 5_000_000_000, Duration: i.EndedAt - i.StartedAt}}
	}))
}

// report repeats an update only if no node answered. After an error in an answer, the update is lost.
func (w *egressWorker) report(info *lk.EgressInfo) {
	for wait := 0.5; ; wait = min(2*wait, 60) {
		_, err := w.io.UpdateEgress(background, info, psrpc.WithRequestTimeout(30*time.Second))
		trace("UpdateEgress", info.Status, "error:", err)
		if !errors.Is(err, psrpc.ErrNoResponse) && !errors.Is(err, psrpc.ErrRequestTimedOut) {
			return
		}
		pause(wait)
	}
}

func (w *egressWorker) withJob(id string, edit func(*egressJob)) (*lk.EgressInfo, error) {
	job, ok := w.jobs.Load(id)
	if !ok {
		return nil, psrpc.NewErrorf(psrpc.NotFound, "no such job")
	}
	return job.(*egressJob).change(func(*lk.EgressInfo) { edit(job.(*egressJob)) }), nil
}

// finish ends a job without an API call, as the end of its source does.
func (w *egressWorker) finish(id doc) { must(w.withJob(id.String(), func(j *egressJob) { j.stop() })) }

func (w *egressWorker) StopEgress(_ context.Context, request *lk.StopEgressRequest) (*lk.EgressInfo, error) {
	return w.withJob(request.EgressId, func(j *egressJob) { j.info.Status = lk.EgressStatus_EGRESS_ENDING; j.stop() })
}

func (w *egressWorker) UpdateStream(_ context.Context, request *lk.UpdateStreamRequest) (*lk.EgressInfo, error) {
	w.note("UpdateStream", request)
	info, err := w.withJob(request.EgressId, func(j *egressJob) {
		added := &lk.StreamOutput{Urls: slices.Clone(request.AddOutputUrls)}
		egress.RedactStreamKeys(added)
		for _, url := range added.Urls {
			j.info.StreamResults = append(j.info.StreamResults, &lk.StreamInfo{Url: url})
		}
	})
	if err == nil {
		go w.report(info)
	}
	return info, err
}

type ingressWorker struct {
	*worker
	rpc.IngressHandlerServerImpl // the methods for WHIP
	handlers                     rpc.IngressHandlerServer
	streams                      sync.Map
}

type ingressStream struct {
	resource string
	stop     context.CancelFunc
}

func newIngress(through ...int) *ingressWorker {
	w := &ingressWorker{worker: newWorker(through)}
	w.handlers = must(rpc.NewIngressHandlerServer(w, w.bus))
	check(must(rpc.NewIngressInternalServer(w, w.bus)).RegisterListActiveIngressTopic(""))
	pause(0.5)
	return w
}

// push is an encoder that connects by RTMP.
func (w *ingressWorker) push(key string) error {
	found, err := w.io.GetIngressInfo(background, &rpc.GetIngressInfoRequest{StreamKey: key})
	if err != nil {
		return err
	}
	_, err = w.begin(found.Info, found.Token)
	return err
}

func (w *ingressWorker) begin(info *lk.IngressInfo, jwt string) (*lk.IngressInfo, error) {
	if err := ingress.Validate(info); err != nil {
		return nil, err
	}
	id, last := info.IngressId, lk.IngressState_ENDPOINT_INACTIVE
	info.State = &lk.IngressState{Status: lk.IngressState_ENDPOINT_BUFFERING, StartedAt: now(), ResourceId: guid.New("RT_")}
	if info.InputType == lk.IngressInput_URL_INPUT {
		last = lk.IngressState_ENDPOINT_COMPLETE
		if _, err := w.io.CreateIngress(background, info); err != nil {
			return nil, err
		}
	}
	state := proto.CloneOf(info.State)
	report := func(status lk.IngressState_Status) { // sent once, whatever the answer
		state.Status, state.UpdatedAt = status, now()
		_, err := w.io.UpdateIngressState(background, &rpc.UpdateIngressStateRequest{IngressId: id, State: state})
		trace("UpdateIngressState", status, "error:", err)
	}
	running, stop := context.WithCancel(background)
	w.streams.Store(id, ingressStream{state.ResourceId, stop})
	report(state.Status)
	check(errors.Join(w.handlers.RegisterUpdateIngressTopic(id), w.handlers.RegisterDeleteIngressTopic(id)))
	go func() {
		own := must(ingress.BuildIngressToken(apiKey, apiSecret, info.RoomName, info.ParticipantIdentity, info.ParticipantName, info.ParticipantMetadata, id))
		c := must(w.enter(jwt, own))
		state.RoomId, state.Tracks = c.joined.Room.Sid, []*lk.TrackInfo{{Sid: c.publish("audio")}}
		report(lk.IngressState_ENDPOINT_PUBLISHING)
		state.Audio = &lk.InputAudioState{MimeType: "audio/aac", AverageBitrate: 128000}
		report(state.Status)
		select {
		case <-running.Done():
		case <-c.gone:
		}
		c.leave()
		w.handlers.DeregisterUpdateIngressTopic(id)
		w.handlers.DeregisterDeleteIngressTopic(id)
		w.streams.Delete(id)
		state.EndedAt = now()
		report(last)
	}()
	return info, nil
}

func (w *ingressWorker) end(id string) *lk.IngressState {
	if stream, ok := w.streams.Load(id); ok {
		stream.(ingressStream).stop()
	}
	return new(lk.IngressState)
}

func (w *ingressWorker) StartIngressAffinity(context.Context, *rpc.StartIngressRequest) float32 {
	return 1
}

func (w *ingressWorker) StartIngress(_ context.Context, request *rpc.StartIngressRequest) (*lk.IngressInfo, error) {
	w.note("StartIngress", request)
	return w.begin(request.Info, request.Token)
}

func (w *ingressWorker) ListActiveIngress(context.Context, *rpc.ListActiveIngressRequest) (*rpc.ListActiveIngressResponse, error) {
	list := new(rpc.ListActiveIngressResponse)
	for id, stream := range w.streams.Range {
		list.IngressIds = append(list.IngressIds, id.(string))
		list.IngressSessions = append(list.IngressSessions, &rpc.IngressSession{IngressId: id.(string), ResourceId: stream.(ingressStream).resource})
	}
	return list, nil
}

func (w *ingressWorker) UpdateIngress(_ context.Context, request *lk.UpdateIngressRequest) (*lk.IngressState, error) {
	w.note("UpdateIngress", request)
	return w.end(request.IngressId), nil
}

func (w *ingressWorker) DeleteIngress(_ context.Context, request *lk.DeleteIngressRequest) (*lk.IngressState, error) {
	w.note("DeleteIngress", request)
	return w.end(request.IngressId), nil
}

type sipWorker struct {
	*worker
	server rpc.SIPInternalServer
	// The service that gets the questions about inbound calls: IOInfo or IOInfoSIP.
	router rpc.IOInfoSIPClient
	// A stalled worker accepts an outbound call, but never joins or answers.
	stalled atomic.Bool
	// The callee answers after this many seconds, or refuses with this status.
	ringing atomic.Int32
	refusal atomic.Pointer[lk.SIPStatus]
}

func newSIP(through ...int) *sipWorker {
	w := &sipWorker{worker: newWorker(through)}
	w.router = w.io
	w.server = must(rpc.NewSIPInternalServer(w, w.bus))
	check(w.server.RegisterCreateSIPParticipantTopic(""))
	pause(0.5)
	return w
}

// route asks where an inbound call goes. Neither question is repeated. The first answer is noted as "trunk".
func (w *sipWorker) route(from, to, pin string) (*rpc.EvaluateSIPDispatchRulesResponse, error) {
	const source, carrier, own = "192.0.2.7", "carrier.test", "sip.test"
	call := &rpc.SIPCall{LkCallId: sip.NewCallID(), SourceIp: source, From: &lk.SIPUri{User: from, Host: carrier}, To: &lk.SIPUri{User: to, Host: own}}
	call.Address = call.To
	trunk, err := w.router.GetSIPTrunkAuthentication(background, &rpc.GetSIPTrunkAuthenticationRequest{
		Call: call, SipCallId: call.LkCallId, SrcAddress: source, From: from, FromHost: carrier, To: to, ToHost: own})
	if err != nil {
		return nil, err
	}
	w.note("trunk", trunk)
	if trunk.Drop || trunk.ErrorCode != 0 {
		return &rpc.EvaluateSIPDispatchRulesResponse{Result: rpc.SIPDispatchResult_DROP}, nil
	}
	if _, err := w.router.UpdateSIPCallState(background, &rpc.UpdateSIPCallStateRequest{CallInfo: &lk.SIPCallInfo{CallId: call.LkCallId}}); err != nil {
		return nil, err
	}
	return w.router.EvaluateSIPDispatchRules(background, &rpc.EvaluateSIPDispatchRulesRequest{SipTrunkId: trunk.SipTrunkId, Pin: pin,
		Call: call, SipCallId: call.LkCallId, SrcAddress: source, CallingNumber: from, CallingHost: carrier, CalledNumber: to, CalledHost: own})
}

func (w *sipWorker) routed(from, to, pin string) doc {
	answer := toDoc(must(w.route(from, to, pin)))
	trace("call from", from, "to", to, "->", answer)
	return answer
}

// inbound takes a call that must be accepted.
func (w *sipWorker) inbound(from, to string) *client {
	r := must(w.route(from, to, ""))
	toDoc(r).is(`{"result":"ACCEPT"}`)
	c := w.connect(r.Token, r, sip.SIPTokenParams{RoomPreset: r.RoomPreset, RoomConfig: r.RoomConfig})
	c.setAttribute(lk.AttrSIPCallStatus, "active")
	return c
}

type caller interface {
	GetRoomName() string
	GetParticipantIdentity() string
	GetParticipantName() string
	GetParticipantMetadata() string
	GetParticipantAttributes() map[string]string
}

func (w *sipWorker) connect(jwt string, party caller, p sip.SIPTokenParams) *client {
	p.APIKey, p.APISecret, p.RoomName, p.ParticipantIdentity = apiKey, apiSecret, party.GetRoomName(), party.GetParticipantIdentity()
	p.ParticipantName, p.ParticipantMetadata, p.ParticipantAttributes = party.GetParticipantName(), party.GetParticipantMetadata(), party.GetParticipantAttributes()
	check(w.server.RegisterTransferSIPParticipantTopic(p.ParticipantAttributes[lk.AttrSIPCallID]))
	c := must(w.enter(jwt, must(sip.BuildSIPToken(p))))
	c.publish("phone")
	return c
}

func (w *sipWorker) ring(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return psrpc.NewError(psrpc.Canceled, ctx.Err())
	case <-time.After(time.Duration(w.ringing.Load()) * time.Second):
	}
	if status := w.refusal.Load(); status != nil {
		return psrpc.NewError(psrpc.ErrorCodeFromGRPC(status.GRPCStatus().Code()), fmt.Errorf("refused: %w", status), status)
	}
	return nil
}

func (w *sipWorker) CreateSIPParticipant(ctx context.Context, r *rpc.InternalCreateSIPParticipantRequest) (*rpc.InternalCreateSIPParticipantResponse, error) {
	w.note("CreateSIPParticipant", r)
	if w.stalled.Load() {
		select {}
	}
	c := w.connect(r.Token, r, sip.SIPTokenParams{})
	if r.WaitUntilAnswered {
		c.setAttribute(lk.AttrSIPCallStatus, "dialing")
		if err := w.ring(ctx); err != nil {
			c.leave()
			return nil, err
		}
	}
	c.setAttribute(lk.AttrSIPCallStatus, "active")
	return &rpc.InternalCreateSIPParticipantResponse{ParticipantId: c.joined.Participant.Sid, ParticipantIdentity: r.ParticipantIdentity, SipCallId: r.SipCallId}, nil
}

func (w *sipWorker) TransferSIPParticipant(ctx context.Context, r *rpc.InternalTransferSIPParticipantRequest) (*rpc.InternalTransferSIPParticipantResponse, error) {
	w.note("TransferSIPParticipant", r)
	return new(rpc.InternalTransferSIPParticipantResponse), w.ring(ctx)
}
