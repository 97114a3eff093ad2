package flowmodel

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
)

// repairLedger has the consequences of a run's repairs for its later attempts.
type repairLedger struct {
	finalCalls, droppedCalls map[string]bool // a final call was resolved, or had an outcome and was not in a preview
	usedKeys, retiredKeys    map[string]bool
	droppedRequests          map[actionRequest]bool // of failed actions
	hasExceptions            bool
}

func newRepairLedger() repairLedger {
	return repairLedger{map[string]bool{}, map[string]bool{}, map[string]bool{}, map[string]bool{}, map[actionRequest]bool{}, false}
}

func (r *sagaRecord) countIf(hasHappened bool, event string) {
	if hasHappened {
		r.service.counts[event]++
	}
}

// checkAttemptAfterRepairs exempts a process that has stalled, because no repair can stop its attempt.
func (r *sagaRecord) checkAttemptAfterRepairs(p *sagaProcess, call, key string) {
	l := r.repairs
	if l.usedKeys[key] = true; p.wasFrozen() {
		return
	}
	r.reportIf(l.finalCalls[call], "%s was attempted although its outcome was final", call)
	r.reportIf(l.retiredKeys[key], "%s has a key from before a rewind", call)
	r.countIf(l.droppedCalls[call], "dropped steps that ran again")
	delete(l.droppedCalls, call)
}

// isDroppedAttempt reports whether c belongs to a failed action that a rewind has dropped. Only a former lease holder may still send it.
func (r *sagaRecord) isDroppedAttempt(c *serviceCall) bool {
	l := r.repairs
	isDropped := l.droppedRequests[c.actionRequest] && l.retiredKeys[c.key]
	r.reportIf(isDropped && !c.process.wasFrozen(), "%s has a key from before a rewind", c.checkpoint)
	return isDropped
}

type acceptedRewind struct {
	runquery.Repair
	preview       runquery.Preview
	before, after *flow.Description
}

// announces reports whether the preview says that a step or a child of the run with the ID runs again.
func (w acceptedRewind) announces(id, name string) bool {
	for _, section := range w.preview.Sections {
		for _, call := range section.Calls {
			run := w.Run
			for _, mark := range call.Marks {
				if other, ok := strings.CutPrefix(mark, "in run "); ok {
					run = other
				}
			}
			if call.Name == name && run == id && strings.HasSuffix(section.Title, "run again") {
				return true
			}
		}
	}
	return false
}

func (r *sagaRecord) checkRewind(w acceptedRewind) {
	from, _ := findCheckpoint(w.before, w.Call)
	r.reportIf(r.isUndoing, "the run was rewound after an undo")
	r.reportIf(!isPaused(w.after.Summary) || isFinished(w.after.Summary), "the rewound run is finished or not paused")
	r.reportIf(countSignals(w.before, from.Name) != countSignals(w.after, ""), "the rewind has lost or duplicated a signal")
	r.checkKeptCheckpoints(w)
	r.recordRewoundSteps(w, w.before, w.after)
	r.isDisturbed = true // as after a crash, a step may begin although the run is cancelled
	r.repairs.hasExceptions = r.repairs.hasExceptions || len(w.Except) > 0
	r.isStranded = false
	r.countIf(len(w.Except) > 0, "rewinds with exceptions")
	r.countIf(len(w.before.Actions) > 0, "rewinds with actions")
	r.countIf(isFinished(w.before.Summary), "rewinds of finished runs")
	r.countIf(w.after.UnreadSignals > w.before.UnreadSignals, "rewinds that return signals")
	r.countIf(slices.ContainsFunc(w.before.Checkpoints, func(cp flow.Checkpoint) bool { return strings.HasPrefix(cp.Name, "map ") }),
		"rewinds with a Map")
}

func countSignals(run *flow.Description, ignoredCall string) int {
	n := run.UnreadSignals
	for _, cp := range run.Checkpoints {
		if cp.Kind == "signal" && cp.Name != ignoredCall {
			n++
		}
	}
	return n
}

func (r *sagaRecord) checkKeptCheckpoints(w acceptedRewind) {
	isEarlier := true
	for _, cp := range w.before.Checkpoints {
		isEarlier = isEarlier && cp.Name != w.Call
		isExcepted := slices.ContainsFunc(w.Except, func(call string) bool {
			return call == cp.Name || nameOfCall(call) == nameOfCall(cp.Name) && !strings.HasPrefix(call, "keep ")
		})
		_, hasOutcome := findCheckpoint(w.after, "step "+nameOfCall(cp.Name))
		switch copied, isKept := findCheckpoint(w.after, cp.Name); {
		case strings.HasPrefix(cp.Name, "child "):
			_, hasStart := findCheckpoint(w.after, "start "+nameOfCall(cp.Name))
			r.reportIf(isKept != hasStart, "%s was separated from its start", cp.Name)
		case cp.Kind == "action" && nameOfCall(cp.Name) != nameOfCall(w.Call):
			r.reportIf(isKept != hasOutcome, "%s was separated from its outcome", cp.Name)
		case isKept:
			r.reportIf(!isEarlier && !isExcepted && !r.mayGetLateWrites, "%s was not dropped", cp.Name)
			r.reportIf(copied.Kind != cp.Kind || copied.Error != cp.Error || !copied.At.Equal(cp.At), "%s has changed", cp.Name)
		default: // a former lease holder can give an earlier checkpoint the sequence number of the target
			r.reportIf(isExcepted || cp.Kind == "keep" || isEarlier && !r.mayGetLateWrites, "%s was dropped", cp.Name)
		}
	}
}

func (r *sagaRecord) checkRewindOfAncestor(w acceptedRewind, before *flow.Description, isDeleted bool) {
	r.logf("the test rewinds %+v, with the preview %v", w.Repair, w.preview.Sections)
	r.reportIf(isDeleted != w.announces(before.Summary.ParentID, "start "+r.id), "deleted is %t, unlike in the preview", isDeleted)
	r.reportIf(isUnfinished(before.Summary), "the run had not finished")
	r.countIf(isDeleted, "children deleted by a rewind")
	r.countIf(!isDeleted, "children kept by a rewind")
	if !isDeleted {
		r.recordRewoundSteps(w, before, before)
		return
	}
	r.recordRewoundSteps(w, before, new(flow.Description))
	r.reportIf(len(r.entries) > 0, "the run was deleted with an action")
	r.isCancelled, r.blockedBy = false, ""
	r.deployLedger = deployLedger{}
	clear(r.repairs.finalCalls)
}

// recordRewoundSteps compares the dropped steps with the preview, and lets the dropped actions begin again.
func (r *sagaRecord) recordRewoundSteps(w acceptedRewind, before, after *flow.Description) {
	l := r.repairs
	maps.Copy(l.retiredKeys, l.usedKeys)
	for _, cp := range before.Checkpoints {
		_, isKept := findCheckpoint(after, cp.Name)
		if isStepCall(cp.Name) {
			isListed := w.announces(r.id, cp.Name)
			r.reportIf(isKept == isListed, "kept is %t for %s, unlike in the preview", isKept, cp.Name)
			l.finalCalls[cp.Name], l.droppedCalls[cp.Name] = !isListed, isListed
		}
		step := nameOfCall(cp.Name)
		_, hasRecord := findCheckpoint(after, "action "+step)
		switch e := r.entries[step]; {
		case isKept || e == nil:
		case e.do.appliedAt != 0:
			r.reportIf(cp.Name != w.Call || !cp.Resolved || !hasRecord, "%s was dropped although it has had its effect", cp.Name)
		case hasRecord: // the action is repeated with its stored input
			l.droppedRequests[e.request], e.do = true, operation{}
		default:
			l.droppedRequests[e.request] = true
			delete(r.entries, step)
		}
	}
}

// answerByHand makes the service agree with a resolved action or undo.
func (r *sagaRecord) answerByHand(request actionRequest, args runquery.Repair) {
	e, now := cmp.Or(r.entries[request.Step], &ledgerEntry{request: request}), r.service.position
	r.entries[request.Step] = e
	op := &e.do
	if isStepCall(args.Call) {
		r.service.counts["resolves of actions"]++
		op.appliedAt, _ = args.Result.(int)
		op.isRejected = args.Failure != nil
	} else {
		r.service.counts["resolves of undos"]++
		r.reportIf(args.Failure != nil, "an undo was resolved with a failure")
		op, r.isUndoing = &e.undo, true
	}
	op.beganAt, op.answeredAt = cmp.Or(op.beganAt, now), cmp.Or(op.answeredAt, now)
}
