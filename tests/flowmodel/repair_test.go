package flowmodel

import (
	"cmp"
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
)

// TestRepairModel rewinds and resolves the runs of TestActionModel, whose invariants must still hold.
func TestRepairModel(t *testing.T) {
	runActionScenarios(t, 4, func(s *actionScenario, index uint64) { s.hasRepairs, s.hasFixedCode = true, index%2 == 0 },
		"rewinds accepted", "rewinds refused", "resolves accepted", "resolves refused", "rewinds with exceptions", "rewinds with actions",
		"dropped steps that ran again", "actions kept", "actions undone")
}

// repairSome makes up to three repairs to the given percentage of the runs. Sometimes it forgets the pause.
func (s *actionScenario) repairSome(ids []string, percent int) {
	if !s.hasRepairs {
		return
	}
	s.listRuns()
	for _, id := range ids {
		d := diceFor(s.service.seed, id, s.drains, percent)
		if _, exists := s.runs[id]; !exists || !d.chance(percent) {
			continue
		}
		if d.chance(95) {
			_, err := s.operator.Store().Pause(s.ctx, id)
			s.requireNoError(err)
		}
		for _, repair := range []func(dice, string){s.resolveAtRandom, s.rewindAtRandom, s.resolveAtRandom} {
			repair(d, id)
			s.stopAtViolation()
		}
		_, err := s.operator.Store().Resume(s.ctx, id)
		s.requireNoError(err)
	}
	s.listRuns()
}

// familyOf returns the IDs of a run and its descendants.
func (s *actionScenario) familyOf(id string) []string {
	family := []string{id}
	for _, child := range s.selectRuns(func(run mongostore.Summary) bool { return run.ParentID == id }) {
		family = append(family, s.familyOf(child)...)
	}
	return family
}

func (s *actionScenario) readFamilyDocuments(id string) (all []string) {
	for _, source := range [][2]string{{"flow_executions", "_id"}, {"flow_checkpoints", "_id.run"}} {
		filter := bson.M{source[1]: bson.M{"$in": s.familyOf(id)}}
		cursor, err := s.ledger.Database().Collection(source[0]).Find(s.ctx, filter, options.Find().SetSort(bson.M{"_id": 1}))
		s.requireNoError(err)
		for cursor.Next(s.ctx) {
			all = append(all, string(cursor.Current))
		}
		s.requireNoError(cursor.Err())
	}
	return all
}

// tryRepair checks the rules that both repairs share, and reports whether the repair was accepted.
func (s *actionScenario) tryRepair(d dice, args runquery.Repair) (runquery.Preview, bool) {
	kind, call := "rewinds", func() error { return s.operator.Rewind(s.ctx, args.Run, args.Call, args.Except...) }
	if args.Resolves {
		kind, call = "resolves", func() error { return s.operator.ResolveStep(s.ctx, args.Run, args.Call, args.Result, args.Failure) }
	}
	stored, documents := s.inspect(args.Run), s.readFamilyDocuments(args.Run)
	preview, previewErr := runquery.ControlOf(s.operator).Preview(s.ctx, args)
	err := call()
	isRepeated := err == nil && d.chance(30)
	if isRepeated {
		documents = s.readFamilyDocuments(args.Run)
		s.requireNoError(call())
	}
	hasChanged := (err != nil || isRepeated) && !slices.Equal(documents, s.readFamilyDocuments(args.Run))
	s.service.update(args.Run, func(r *sagaRecord) {
		r.logf("the test %s %+v: %v, with the preview %v", kind, args, err, preview.Sections)
		r.reportIf(hasChanged, "a refused or repeated repair has changed a document")
		r.reportIf((err == nil) != (previewErr == nil), "the preview returned %v", previewErr)
		if err != nil {
			s.service.counts[kind+" refused"]++
			isRefusal := errors.Is(err, mongostore.ErrConflict) || errors.Is(err, mongostore.ErrInvalid) || errors.Is(err, flow.ErrFinished)
			r.reportIf(!isRefusal, "the error is not a refusal")
			return
		}
		s.service.counts[kind+" accepted"]++
		r.reportIf(!isPaused(stored.Summary) || stored.LeasedUntil.After(s.clock.Now()), "the run was leased or not paused")
		r.countIf(r.isCancelled, kind+" after Cancel")
		r.countIf(r.lastProcess != nil && r.lastProcess.wasFrozen(), kind+" after a kill or stall")
	})
	return preview, err == nil
}

func (s *actionScenario) rewindAtRandom(d dice, id string) {
	before := s.describe(id)
	if len(before.Checkpoints) == 0 || d.chance(20) {
		return
	}
	i := d.IntN(len(before.Checkpoints))
	from := before.Checkpoints[i]
	w := acceptedRewind{Repair: runquery.Repair{Run: id, Call: from.Name, Except: pickExceptions(d, before, i)}, before: before}
	descendants := map[string]*flow.Description{}
	for _, child := range s.familyOf(id)[1:] {
		descendants[child] = s.describe(child)
	}
	var ok bool
	if w.preview, ok = s.tryRepair(d, w.Repair); !ok {
		return
	}
	w.after = s.describe(id)
	s.service.update(id, func(r *sagaRecord) { r.checkRewind(w) })
	s.listRuns()
	for child, described := range descendants {
		_, exists := s.runs[child]
		s.service.update(child, func(r *sagaRecord) { r.checkRewindOfAncestor(w, described, !exists) })
	}
	if _, isAction := findCheckpoint(before, "action "+nameOfCall(from.Name)); isAction && from.Kind == "result" {
		s.service.count("rewinds to a resolved action")
		isResolved := s.resolve(d, w.after, from.Name)
		s.service.update(id, func(r *sagaRecord) { r.reportIf(!isResolved, "%s cannot be resolved again", from.Name) })
	}
}

// pickExceptions chooses among the pending waits, and the checkpoints after the one with the index from.
func pickExceptions(d dice, run *flow.Description, from int) (names []string) {
	for _, cp := range run.Checkpoints[from+1:] {
		names = append(names, cp.Name)
	}
	for _, p := range run.Pending {
		if signalOf(p) != "" || strings.HasPrefix(p.Name, "sleep ") {
			names = append(names, p.Name)
		}
	}
	percent := pick(d, 0, 0, 40, 80)
	return slices.DeleteFunc(names, func(string) bool { return !d.chance(percent) })
}

func (s *actionScenario) resolveAtRandom(d dice, id string) {
	if d.chance(40) {
		return
	}
	run, calls := s.describe(id), map[string]bool{}
	for _, p := range run.Pending {
		calls[p.Name] = isStepCall(p.Name) || strings.HasPrefix(p.Name, "undo ") || d.chance(10)
	}
	for _, action := range run.Actions { // after a crash, an action may be unfinished but not pending
		calls["step "+action.Step] = true
	}
	for _, cp := range run.Checkpoints {
		calls[cp.Name] = !cp.Resolved && cp.Kind != "action" && d.chance(3) // a record's name stands for its step
	}
	if maps.DeleteFunc(calls, func(_ string, isChosen bool) bool { return !isChosen }); len(calls) > 0 {
		s.resolve(d, run, pick(d, slices.Sorted(maps.Keys(calls))...))
	}
}

// resolve acts as a careful operator: the outcome of an action or an undo is one that the service agrees with.
func (s *actionScenario) resolve(d dice, run *flow.Description, call string) bool {
	args := runquery.Repair{Run: run.Summary.ID, Call: call, Resolves: true, Failure: pick(d, nil, nil, errRejected)}
	var request actionRequest
	record, isAction := findCheckpoint(run, "action "+nameOfCall(call))
	if isAction {
		s.requireNoError(record.Decode(&request))
	}
	if isAction && isStepCall(call) {
		s.service.update(args.Run, func(r *sagaRecord) {
			do := cmp.Or(r.entries[request.Step], new(ledgerEntry)).do
			if do.isRejected {
				args.Failure = errRejected
			} else if do.appliedAt != 0 || args.Failure == nil {
				args.Result, args.Failure = cmp.Or(do.appliedAt, s.service.position), nil
			}
		})
	}
	if _, ok := s.tryRepair(d, args); !ok {
		return false
	}
	_, hadOutcome := findCheckpoint(run, call)
	cp, _ := findCheckpoint(s.describe(args.Run), call)
	s.service.update(args.Run, func(r *sagaRecord) {
		r.reportIf(hadOutcome, "%s had an outcome", call)
		r.reportIf(!cp.Resolved || (cp.Kind == "error") != (args.Failure != nil), "the checkpoint of %s is %+v", call, cp)
		if r.repairs.finalCalls[call] = true; isAction {
			r.answerByHand(request, args)
		}
	})
	return true
}

func findCheckpoint(run *flow.Description, name string) (flow.Checkpoint, bool) {
	for _, cp := range run.Checkpoints {
		if cp.Name == name {
			return cp, true
		}
	}
	return flow.Checkpoint{}, false
}

func isStepCall(call string) bool { return strings.HasPrefix(call, "step ") }

// nameOfCall removes the kind. A step then has the same name as its record and its undo, and a child's start the same as its result.
func nameOfCall(call string) string {
	_, name, _ := strings.Cut(call, " ")
	return name
}
