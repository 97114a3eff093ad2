package flowmodel

import (
	"fmt"
	"slices"
	"time"
)

// signalProgram is a workflow with two periods. In each, its branches make their waits, and continue after any error.
type signalProgram struct {
	Listed   []string // the arguments of ExpectSignals
	Branches [][]signalWait
}

// signalWait is a WaitForSignal, or a Select that is followed by the wait for its winner.
type signalWait struct {
	Signals    []string // only a Select has several
	Timeout    time.Duration
	UsesSelect bool
}

// numberedPayload is the type of each wait.
type numberedPayload struct {
	Number int
	Note   string `json:",omitzero"`
}

// payloadShape is the format of a payload, which takes the signal's number.
type payloadShape string

const (
	validPayload         payloadShape = `{"Number":%d}`
	furtherMemberPayload payloadShape = `{"Number":%d,"More":1}` // it lacks only an optional field
	omittedFieldPayload  payloadShape = `{"Note":"%d"}`          // it has no unknown member, so Number is read as zero
	wrongTypePayload     payloadShape = `{"Number":"%d"}`
	renamedFieldPayload  payloadShape = `{"No":%d}`
)

type oracleSignal struct {
	number     int
	name       string
	shape      payloadShape
	at         time.Time
	isRejected bool // a wait has found it unreadable
}

func (s oracleSignal) isReadable() bool {
	return s.shape != wrongTypePayload && s.shape != renamedFieldPayload
}

// signalOracle predicts a run from the documented rules alone.
type signalOracle struct {
	signalProgram
	counts          *eventCounts
	unread          []oracleSignal
	sentCount       int
	sentUntilCancel int // -1 unless the run is cancelled
	period          int
	awaited         map[string]bool // the names that the function has waited for in this period
	branches        []oracleBranch
	outcomes        []string
	isFinished      bool

	hasDiscardedUnreadable map[string]bool // by name
}

type oracleBranch struct {
	next      int
	since     time.Time // zero until the branch has reached its next wait
	sawCancel bool
	hold      oracleHold
}

// oracleHold is the reason why a wait does not end. It is zero if the wait is not held.
type oracleHold struct {
	signal       string
	isUnreadable bool // otherwise its name is unexpected
	event        string
}

func newSignalOracle(p signalProgram, counts *eventCounts) *signalOracle {
	o := &signalOracle{signalProgram: p, counts: counts, sentUntilCancel: -1, awaited: map[string]bool{}}
	o.hasDiscardedUnreadable = map[string]bool{}
	o.branches = make([]oracleBranch, len(p.Branches))
	return o
}

func waitOutcome(period, branch, wait int, result string) string {
	return fmt.Sprintf("%d.%d.%d:%s", period, branch, wait, result)
}

func (o *signalOracle) holds() (holds []oracleHold) {
	for _, b := range o.branches {
		if b.hold.signal != "" {
			holds = append(holds, b.hold)
		}
	}
	return holds
}

// execute lets the branches take turns until none can continue. The order does not matter, because the progress of one branch can release
// the wait of another, but never hold it.
func (o *signalOracle) execute(now time.Time) {
	for !o.isFinished {
		before := len(o.outcomes) + len(o.awaited)
		haveAllEnded := true
		for i := range o.branches {
			for o.branches[i].next < len(o.Branches[i]) && o.tryWait(i, now) {
			}
			haveAllEnded = haveAllEnded && o.branches[i].next == len(o.Branches[i])
		}
		if haveAllEnded {
			o.endPeriod()
		} else if len(o.outcomes)+len(o.awaited) == before {
			return
		}
	}
}

func (o *signalOracle) endPeriod() {
	o.isFinished = o.period == 1 || slices.ContainsFunc(o.branches, func(b oracleBranch) bool { return b.sawCancel })
	o.period++
	clear(o.branches)
	clear(o.awaited)
}

func (o *signalOracle) tryWait(branch int, now time.Time) (hasEnded bool) {
	b := &o.branches[branch]
	w := o.Branches[branch][b.next]
	if b.since.IsZero() {
		b.since = now
	}
	for _, name := range w.Signals {
		o.awaited[name] = true
	}
	deadline := b.since.Add(w.Timeout)
	isCancel := o.sentUntilCancel >= 0 && !b.sawCancel
	isTimely := func(s oracleSignal) bool {
		isLate := w.Timeout != 0 && !s.at.Before(deadline) && s.at.After(b.since)
		return !isLate && (!isCancel || s.number <= o.sentUntilCancel)
	}
	var result string
	result, b.hold = o.readSources(w, isTimely)
	wouldEnd := isCancel || w.Timeout != 0 && !now.Before(deadline)
	if result == "" && b.hold.signal == "" && wouldEnd {
		result, b.hold = o.endWithoutSignal(isCancel, isTimely)
	}
	if result == "" {
		return false
	}
	o.outcomes = append(o.outcomes, waitOutcome(o.period, branch, b.next, result))
	b.sawCancel = b.sawCancel || result == "cancelled"
	b.next++
	b.since = time.Time{}
	return true
}

// readSources takes the oldest timely signal of the first source that has one. If that signal cannot be read, it holds the wait instead.
func (o *signalOracle) readSources(w signalWait, isTimely func(oracleSignal) bool) (result string, _ oracleHold) {
	for source, name := range w.Signals {
		i := slices.IndexFunc(o.unread, func(s oracleSignal) bool { return s.name == name && isTimely(s) })
		if i < 0 {
			continue
		}
		s := o.unread[i]
		if !s.isReadable() {
			return "", o.rejectUnreadable(w, source, isTimely)
		}
		o.unread = slices.Delete(o.unread, i, i+1)
		o.counts.count("read: " + string(s.shape))
		if s.shape == omittedFieldPayload {
			return "0", oracleHold{}
		}
		return fmt.Sprint(s.number), oracleHold{}
	}
	return "", oracleHold{}
}

func (o *signalOracle) rejectUnreadable(w signalWait, source int, isTimely func(oracleSignal) bool) oracleHold {
	hold := oracleHold{signal: w.Signals[source], isUnreadable: true, event: "unreadable, with a deadline"}
	if w.Timeout == 0 {
		hold.event = "unreadable, without a deadline"
	}
	hasPassedReadable := false // later signals may be meant for another wait, so this one does not reject them
	for i, s := range o.unread {
		switch {
		case !isTimely(s):
		case s.name == hold.signal:
			hasPassedReadable = hasPassedReadable || s.isReadable()
			o.unread[i].isRejected = s.isRejected || !hasPassedReadable
		case s.isReadable() && slices.Contains(w.Signals[source:], s.name):
			hold.event = "unreadable, before a source that is ready"
		}
	}
	return hold
}

// endWithoutSignal lets a wait time out or be cancelled, unless a timely signal with an unexpected name is unread.
func (o *signalOracle) endWithoutSignal(isCancel bool, isTimely func(oracleSignal) bool) (result string, _ oracleHold) {
	result = "timeout"
	if isCancel {
		result = "cancelled"
	}
	passed := map[string]bool{}
	for _, s := range o.unread {
		switch {
		case !isTimely(s):
			passed["a signal that is not timely"] = true
			if !s.isReadable() && o.awaited[s.name] {
				passed["an unreadable signal that is not timely"] = true
			}
		case slices.Contains(o.Listed, s.name):
			passed["a listed signal"] = true
		case o.awaited[s.name]:
			passed["a signal that the function has waited for"] = true
		default:
			return "", oracleHold{signal: s.name, event: "unexpected, instead of " + result}
		}
	}
	for signal := range passed {
		o.counts.count("ended beside " + signal)
	}
	return result, oracleHold{}
}

// discard drops the signals with the name that a wait has found unreadable, or all of them if there are none. It refuses if the
// unreadable ones are already discarded, and the blocked run has yet to read the others.
func (o *signalOracle) discard(name string) (isRefused bool) {
	hasRejected := slices.ContainsFunc(o.unread, func(s oracleSignal) bool { return s.name == name && s.isRejected })
	hasOthers := slices.ContainsFunc(o.unread, func(s oracleSignal) bool { return s.name == name })
	if !hasRejected && hasOthers && o.hasDiscardedUnreadable[name] && len(o.holds()) > 0 && o.waitsFor(name) {
		o.counts.count("discards refused")
		return true
	}
	o.hasDiscardedUnreadable[name] = o.hasDiscardedUnreadable[name] || hasRejected
	o.unread = slices.DeleteFunc(o.unread, func(s oracleSignal) bool { return s.name == name && (s.isRejected || !hasRejected) })
	hasKept := slices.ContainsFunc(o.unread, func(s oracleSignal) bool { return s.name == name && s.isReadable() })
	o.counts.countIf(hasKept, "discards that keep a corrected signal")
	return false
}

func (o *signalOracle) waitsFor(name string) bool {
	for i, b := range o.branches {
		if b.next < len(o.Branches[i]) && slices.Contains(o.Branches[i][b.next].Signals, name) {
			return true
		}
	}
	return false
}
