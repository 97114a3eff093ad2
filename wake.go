package mongostore

import (
	"context"
	"math"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/document"
)

// When a relay looks for work: at once where a commit of its own process made something due or the
// bell rings, at the time at which something is due next, and else by polling, on which alone
// everything depends.

const (
	restFor    = 5 * time.Second // between two looks where the bell can be heard
	leastRest  = time.Millisecond
	ringsAhead = 60.0 // seconds: a timer that fires later is found by polling
	landsSoon  = 0.1  // seconds: by then a transaction of the caller has mostly been committed
)

// wakeFor lets a relay look when what a commit has added is due, and reports whether one of this
// process does so at once. In a transaction of the caller nothing is there yet, and nobody tells when
// it will be.
func (s *Store) wakeFor(a *attempt, inTransaction bool) (atOnce bool) {
	due, owes := s.rules.DueAt(&a.Commit)
	if inTransaction {
		due = max(due, s.now()+landsSoon)
	}
	return owes && s.wakeRelays(a.ID, &a.Promoted.DefinitionID, due)
}

// wakeRelays lets a relay look at an execution when it is due: one of this process, and those of
// others where none runs here or all its workers are busy. A nil definition is not known: then the
// relays that serve only some are all woken.
func (s *Store) wakeRelays(id string, definition *string, due float64) (atOnce bool) {
	var able []*Relay
	for _, r := range s.relays.all() {
		switch {
		case len(r.cfg.Definitions) == 0, definition != nil && r.serves(*definition):
			able = append(able, r)
		case definition == nil:
			r.wakeAt(id, due)
		}
	}
	soon := due < s.now()+ringsAhead
	if len(able) > 0 {
		r := oneFor(id, able)
		held, free := r.runner.Holds(id), !r.runner.Busy()
		if ahead := max(due-s.now(), 0); soon && (held && ahead > 0 || !held && free) { // for held work that is due, the end of its lease does this
			r.runner.NotifyIfDelayed(time.Now().Add(duration(ahead)))
		}
		if atOnce = r.wakeAt(id, due); held || free {
			return atOnce
		}
	}
	if soon {
		s.bell.Ring(due)
	}
	return atOnce
}

// oneFor is the relay that holds an execution, else any.
func oneFor(id string, relays []*Relay) *Relay {
	if i := slices.IndexFunc(relays, func(r *Relay) bool { return r.runner.Holds(id) }); i >= 0 {
		return relays[i]
	}
	return relays[rand.IntN(len(relays))]
}

// wakeAt lets the relay look when something is due: an execution, or "" for what is not known.
func (r *Relay) wakeAt(id string, due float64) (atOnce bool) {
	if ahead := due - r.store.now(); ahead > 0 {
		r.runner.WakeAt(time.Now().Add(duration(ahead)))
		return false
	}
	r.runner.Wake(id)
	return true
}

// hear is told when something is due that others have left; 0: the bell has changed, and the pause with
// it.
func (r *Relay) hear(due float64) {
	if due == 0 {
		r.runner.WakeAt(time.Now())
		return
	}
	r.wakeAt("", due)
}

// rest is how long an idle relay sleeps: until something is due, and at most as long as usual, or
// longer where others can wake it. What is due and held may be that of a process that died, for
// which nobody rings.
func (r *Relay) rest(ctx context.Context, usual time.Duration) time.Duration {
	now := r.store.now()
	first, err := r.nextDue(ctx, math.Inf(-1))
	if err == nil && first > now && r.store.bell.Hears() {
		usual = r.longest
	}
	if err == nil && first <= now {
		first, err = r.nextDue(ctx, now)
	}
	if err != nil {
		return usual
	}
	return min(usual, max(duration(first-now), leastRest))
}

// nextDue is when an execution of the relay is due first after a time; infinite: none is.
func (r *Relay) nextDue(ctx context.Context, after float64) (float64, error) {
	docs, err := r.store.find(ctx, document.NextDue(after, r.cfg.Definitions))
	if err != nil || len(docs) == 0 {
		return math.Inf(1), err
	}
	due, _ := docs[0].Lookup("due_at").AsFloat64OK()
	return due, nil
}

// duration is a number of seconds, rounded up to a millisecond, and at most a year.
func duration(seconds float64) time.Duration {
	const year = 365 * 24 * 60 * 60
	return time.Duration(math.Ceil(min(seconds, year)*1000)) * time.Millisecond
}
