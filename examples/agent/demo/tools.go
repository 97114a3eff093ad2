package main

import (
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"
)

// effect is the work that a tool call asks for.
type effect struct{ tool, in string }

func (e effect) result() string { return e.tool + "(" + e.in + ")" }

func (e effect) usesModel() bool { return e.tool == "summarize" || e.tool == "draft" }

// tokens repeats the service's estimate for a call of the model.
func (e effect) tokens() int { return len(e.in)/4 + 500 }

// call is an entry in the tool server's log.
type call struct {
	effect
	key, caller string
	isApplied   bool // false if the key was known, so that the call was deduplicated
	isKilled    bool // the caller was killed before it got the reply

	received, ended time.Time // the reply is completed after ended
	queuedAt        time.Time // the last time before received at which the step still waited for its slot, or zero
}

// toolServer simulates slow tools that deduplicate by idempotency key. It serves POST /<process>/<tool>.
type toolServer struct {
	cfg   config
	fleet *fleet
	work  func() // takes half the time of a call

	killMu sync.Mutex // held during a kill
	kills  int

	mu       sync.Mutex
	calls    []call
	applied  map[string]effect // by key
	queuedAt map[effect]time.Time
	steps    int // applied effects, except those of the nightly job
}

func newToolServer(cfg config) *toolServer {
	return &toolServer{cfg: cfg, applied: map[string]effect{}, queuedAt: map[effect]time.Time{}}
}

// ServeHTTP kills a caller at the worst moment: its effect is applied and it has half of the reply, but it cannot store
// the result. Like a real model, the server completes a call whose caller is gone.
func (s *toolServer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	caller, tool, _ := strings.Cut(strings.TrimPrefix(r.URL.Path, "/"), "/")
	in, err := io.ReadAll(r.Body)
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	index, applied, step := s.apply(effect{tool, string(in)}, r.Header.Get("Idempotency-Key"), caller)
	reply := applied.result()
	io.WriteString(w, reply[:len(reply)/2])
	_ = http.NewResponseController(w).Flush()
	s.work()
	if s.killIfDue(caller, step) {
		s.locked(func() { s.calls[index].isKilled = true })
	}
	s.work()
	s.locked(func() { s.calls[index].ended = time.Now() })
	io.WriteString(w, reply[len(reply)/2:])
}

func (s *toolServer) locked(fn func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	fn()
}

func (s *toolServer) noteQueued(e effect, at time.Time) { s.locked(func() { s.queuedAt[e] = at }) }

// apply logs a call, and returns its index and the effect that belongs to key. step numbers the new effects of the
// runs from 1, and is 0 for any other call.
func (s *toolServer) apply(e effect, key, caller string) (index int, applied effect, step int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, isKnown := s.applied[key]
	s.calls = append(s.calls, call{effect: e, key: key, caller: caller, isApplied: !isKnown, received: time.Now(), queuedAt: s.queuedAt[e]})
	if !isKnown {
		s.applied[key] = e
		if e.tool != digestTool {
			s.steps++
			step = s.steps
		}
	}
	return len(s.calls) - 1, s.applied[key], step
}

// killIfDue spreads the kills evenly over the steps of all runs. If the caller is already dead, a later one is killed.
func (s *toolServer) killIfDue(caller string, step int) bool {
	if step == 0 {
		return false
	}
	s.killMu.Lock()
	defer s.killMu.Unlock()
	if s.kills == s.cfg.kills || step*(s.cfg.kills+1) < (s.kills+1)*s.cfg.runs*stepsPerRun || !s.fleet.replace(caller) {
		return false
	}
	s.kills++
	return true
}

// log returns the calls in the order of their receipt. Those in progress end now.
func (s *toolServer) log() []call {
	s.mu.Lock()
	defer s.mu.Unlock()
	calls := slices.Clone(s.calls)
	now := time.Now()
	for i := range calls {
		if calls[i].ended.IsZero() {
			calls[i].ended = now
		}
	}
	return calls
}

func (s *toolServer) wasCalled(matches func(call) bool) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.ContainsFunc(s.calls, matches)
}
