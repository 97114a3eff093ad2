package flow

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// savedRuns serves mongostoretest.SaveRuns and CheckRuns, whose package lists its methods in an interface.
type savedRuns struct{ *Engine }

// savedRun is a run in a file of mongostoretest.SaveRuns. Users commit those files, so members are only added, as in the database.
type savedRun struct {
	Snapshot    run               `json:"snapshot"`
	Checkpoints []savedCheckpoint `json:"checkpoints"`
}

// savedCheckpoint has the field names of a checkpoint's document. It is converted to and from checkpoint, so the compiler reports a field
// that it lacks.
type savedCheckpoint struct {
	Name          string             `json:"name"`
	Kind          string             `json:"kind"`
	Message       string             `json:"error,omitempty"`
	Data          payload            `json:"data,omitzero"`
	Read          payload            `json:"read,omitzero"`
	Signal        int64              `json:"signal,omitempty"`
	StreamAttempt int64              `json:"stream_attempt,omitempty"`
	Attempts      int                `json:"attempts,omitempty"`
	Seq           int                `json:"seq"`
	At            time.Time          `json:"at"`
	SentAt        time.Time          `json:"sent_at,omitzero"`
	Duration      time.Duration      `json:"duration,omitempty"`
	Role          runformat.StepRole `json:"role,omitempty"`
	Action        string             `json:"action,omitempty"`
	KeptSteps     []string           `json:"-"`
	Resolved      bool               `json:"resolved,omitempty"`
	Recovered     bool               `json:"recovered,omitempty"`
	EarlierKey    string             `json:"key,omitempty"`
	runformat.Origin
}

// ReadUnfinished returns a savedRun for each unfinished run, ordered by ID. It omits a schedule's own run, which has no code of the user.
func (e savedRuns) ReadUnfinished(ctx context.Context) (runs []any, _ error) {
	for summary, err := range e.runs.All(ctx, mongostore.ListOptions{}) {
		if err = cmp.Or(err, summary.Err); err != nil {
			return nil, err
		}
		if runformat.IsFinished(summary.Status) {
			continue
		}
		a := e.newActivation(ctx)
		if err := a.loadForReplayCheck(summary.ID); err != nil {
			return nil, err
		}
		if a.initial.holdsSchedule() {
			continue
		}
		saved := savedRun{Snapshot: *a.initial, Checkpoints: []savedCheckpoint{}}
		bySeq := func(x, y *checkpoint) int { return cmp.Or(cmp.Compare(x.Seq, y.Seq), cmp.Compare(x.Name, y.Name)) }
		for _, cp := range slices.SortedFunc(maps.Values(a.history.All()), bySeq) {
			saved.Checkpoints = append(saved.Checkpoints, savedCheckpoint(*cp))
		}
		if !runformat.IsFinished(a.initial.Status) { // a running engine may have finished it since the listing
			runs = append(runs, saved)
		}
	}
	return runs, nil
}

// CheckSaved is like CheckReplay for the JSON text of a savedRun, and sends no command. Any error but ErrConflict means invalid text.
func (e savedRuns) CheckSaved(ctx context.Context, text []byte) error {
	var saved savedRun
	if err := json.Unmarshal(text, &saved); err != nil {
		return err
	}
	a, r := e.newActivation(ctx), &saved.Snapshot
	if r.ID == "" || r.DefinitionID == "" || r.Generation.IsZero() || r.Status != runformat.Running && !r.isSuspended() ||
		r.Input.Size() == 0 && r.Input.Binary == nil || hasInvalidJSON(r.Input) || saved.Checkpoints == nil {
		return errors.New("it lacks its checkpoints, or a valid id, definition_id, generation, input or unfinished status")
	}
	if !arePlausibleResumes(r.Resumes) || !arePlausibleResumes(r.ResumedChildren) {
		return fmt.Errorf("run %q has a number of resumes that is not between 0 and %d", r.ID, maxSavedResumes)
	}
	a.initial = r
	a.history = runlog.NewHistory(r.generationID(), nil)
	for _, cp := range saved.Checkpoints {
		isValid := slices.Contains([]string{
			runlog.KindResult, runlog.KindError, runlog.KindSignal, runlog.KindTimeout, runlog.KindCancelled, runlog.KindAction,
		}, cp.Kind) || cp.Kind == runlog.KindKeep && json.Unmarshal([]byte(cp.Data.JSON), &cp.KeptSteps) == nil
		hasValidData := !hasInvalidJSON(cp.Data) && !hasInvalidJSON(cp.Read)
		if !isValid || cp.Name == "" || (*checkpoint)(&cp).IsMisnamedRecord() || !hasValidData || !a.history.Add((*checkpoint)(&cp)) {
			return fmt.Errorf("the checkpoint %q of run %q occurs twice, or has an invalid name, kind or data", cp.Name, r.ID)
		}
	}
	a.restoreStateFromRun()
	return a.checkLoadedRun().conflictError()
}

// maxSavedResumes keeps a damaged count from exhausting the memory, because a replay visits the name of each earlier resume.
const maxSavedResumes = 100_000

func arePlausibleResumes(counts map[string]int) bool {
	return allKeysMatch(counts, func(name string) bool { return 0 <= counts[name] && counts[name] <= maxSavedResumes })
}

func hasInvalidJSON(p payload) bool { return p.JSON != "" && !json.Valid([]byte(p.JSON)) }
