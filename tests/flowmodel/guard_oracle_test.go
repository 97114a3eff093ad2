package flowmodel

import (
	"fmt"
	"slices"
	"time"
)

// guardProgram is a workflow with two periods. In each, its branches make their waits, and continue after any error.
type guardProgram struct {
	Except   []string
	Branches [][]guardWait
}

type guardWait struct {
	Signal     string
	Timeout    time.Duration
	UsesSelect bool
}

type payloadShape int

const (
	validPayload payloadShape = iota
	wrongTypePayload
	furtherMemberPayload
)

type oracleSignal struct {
	number int
	name   string
	shape  payloadShape
	at     time.Time
}

// guardOracle predicts a guarded run from the documented rules alone.
type guardOracle struct {
	guardProgram
	unread          []oracleSignal
	sentCount       int
	lastRead        map[string]int
	sentUntilCancel int // -1 unless the run is cancelled
	period          int
	branches        []oracleBranch
	outcomes        []string
	isFinished      bool
}

type oracleBranch struct {
	next              int
	since             time.Time // zero until the branch has reached its next wait
	sawCancel, isHeld bool
}

func newGuardOracle(p guardProgram) *guardOracle {
	return &guardOracle{guardProgram: p, lastRead: map[string]int{}, sentUntilCancel: -1, branches: make([]oracleBranch, len(p.Branches))}
}

func guardOutcome(period, branch, wait int, result string) string {
	return fmt.Sprintf("%d.%d.%d:%s", period, branch, wait, result)
}

func (o *guardOracle) isBlocked() bool {
	return slices.ContainsFunc(o.branches, func(b oracleBranch) bool { return b.isHeld })
}

// execute lets the branches take turns until none can continue. The order does not matter, because a read never holds another wait.
func (o *guardOracle) execute(now time.Time) {
	for !o.isFinished {
		hasProgressed := false
		haveAllEnded := true
		for i := range o.branches {
			for o.branches[i].next < len(o.Branches[i]) && o.tryWait(i, now) {
				hasProgressed = true
			}
			haveAllEnded = haveAllEnded && o.branches[i].next == len(o.Branches[i])
		}
		if haveAllEnded {
			o.endPeriod()
		} else if !hasProgressed {
			return
		}
	}
}

func (o *guardOracle) endPeriod() {
	o.isFinished = o.period == 1 || slices.ContainsFunc(o.branches, func(b oracleBranch) bool { return b.sawCancel })
	o.period++
	clear(o.branches)
}

func (o *guardOracle) tryWait(branch int, now time.Time) (hasEnded bool) {
	b := &o.branches[branch]
	w := o.Branches[branch][b.next]
	if b.since.IsZero() {
		b.since = now
	}
	deadline := b.since.Add(w.Timeout)
	isCancel := o.sentUntilCancel >= 0 && !b.sawCancel
	isTimely := func(s oracleSignal) bool {
		isLate := w.Timeout != 0 && !s.at.Before(deadline) && s.at.After(b.since)
		return !isLate && (!isCancel || s.number <= o.sentUntilCancel)
	}
	i := slices.IndexFunc(o.unread, func(s oracleSignal) bool { return s.name == w.Signal && isTimely(s) && o.decodes(s) })
	b.isHeld = false
	result := "timeout"
	switch {
	case i >= 0:
		o.lastRead[w.Signal] = o.unread[i].number
		result = fmt.Sprint(o.unread[i].number)
		o.unread = slices.Delete(o.unread, i, i+1)
	case !isCancel && (w.Timeout == 0 || now.Before(deadline)):
		return false
	case slices.ContainsFunc(o.unread, func(s oracleSignal) bool { return isTimely(s) && o.counts(s) }):
		b.isHeld = true
		return false
	case isCancel:
		b.sawCancel = true
		result = "cancelled"
	}
	o.outcomes = append(o.outcomes, guardOutcome(o.period, branch, b.next, result))
	b.next++
	b.since = time.Time{}
	return true
}

func (o *guardOracle) decodes(s oracleSignal) bool {
	return s.shape == validPayload || s.shape == furtherMemberPayload && slices.Contains(o.Except, s.name)
}

func (o *guardOracle) counts(s oracleSignal) bool {
	return !slices.Contains(o.Except, s.name) && s.number > o.lastRead[s.name]
}
