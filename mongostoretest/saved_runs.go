package mongostoretest

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/textinput"
	"github.com/execstore/mongostore/internal/storage/hook"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// runsFileFormat is the version of the file that SaveRuns writes. Raise it only for a change that a reader of the current format
// would misread. Adding a JSON member is no such change, because unknown members are ignored.
const runsFileFormat = 1

type runsFile[Run any] struct {
	Format int    `json:"format"`
	Queue  string `json:"queue,omitempty"`
	Runs   []Run  `json:"runs"`
}

// SaveRuns writes the unfinished runs of e's queue and their checkpoints to a new file, so that [CheckRuns] can check later code against
// them. Call it with the code that you deploy, once the runs have reached the waits that you want to cover, and commit the file.
//
// SaveRuns never overwrites a file, because code that is checked against its own runs always passes. So call it only on request, for
// example if a flag is set. After a deploy, save another file, and delete an older one once production has no runs of its release.
//
// The file is indented JSON, which later releases of this library can read. Values appear as Config.Codec has encoded them. SaveRuns
// creates missing directories. It omits the run in which a schedule keeps its own state, but not the runs that the schedule has started.
//
// SaveRuns stops the test if e is nil, if no run is unfinished, or if the file exists or cannot be written.
func SaveRuns(tb testing.TB, e *flow.Engine, path string) {
	tb.Helper()
	runs, err := savedRunsOf(tb, e).ReadUnfinished(context.Background())
	if err == nil && len(runs) == 0 {
		err = errors.New("the engine has no unfinished run; start a run, and advance it to a wait with Clock.RunFor")
	}
	if err == nil {
		err = createJSONFile(path, runsFile[any]{runsFileFormat, e.Queue(), runs})
	}
	if errors.Is(err, fs.ErrExist) {
		tb.Fatalf("mongostoretest: %s exists, and SaveRuns never overwrites the runs of earlier code; call SaveRuns only on request, "+
			"and choose a new path or delete the file", path)
	} else if err != nil {
		tb.Fatalf("mongostoretest: cannot save runs to %s: %v", path, err)
	}
}

func createJSONFile(path string, v any) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o777); err != nil {
		return err
	}
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o666)
	if err != nil {
		return err
	}
	encoder := json.NewEncoder(file)
	encoder.SetIndent("", "  ")
	encoder.SetEscapeHTML(false)
	if err = cmp.Or(encoder.Encode(v), file.Close()); err != nil {
		_ = os.Remove(path) // a partial file would make the next attempt fail
	}
	return err
}

// CheckRuns checks that the workflows and actions that are registered in e can continue the runs in a file of [SaveRuns]. It checks each
// run as [flow.Engine.CheckReplay] does, and reports every conflict as an error of the test. Examples are a renamed call, another input of
// an action, items in another order, and an unread signal that would hold a wait.
//
// Give e the Options and the Config.Codec that you deploy. CheckRuns executes no step and sends no command, so e's client needs no server.
//
// CheckRuns also fails the test if e is nil or has another queue than the saved runs, or if the file is missing, is invalid or has
// only the runs in which schedules keep their state.
func CheckRuns(tb testing.TB, e *flow.Engine, path string) {
	tb.Helper()
	const remedy = "restore the file from version control, or create it with SaveRuns and the deployed code"
	engine := savedRunsOf(tb, e)
	file, err := readRunsFile(path)
	switch {
	case file.Format > runsFileFormat: // checked before err, because a newer format may fail to decode
		tb.Fatalf("mongostoretest: %s has format %d, but this release reads only format %d; upgrade mongostore",
			path, file.Format, runsFileFormat)
	case err != nil:
		tb.Fatalf("mongostoretest: cannot read runs from %s: %v; %s", path, err, remedy)
	case file.Format < 1 || len(file.Runs) == 0:
		tb.Fatalf("mongostoretest: %s has no format number or no runs; %s", path, remedy)
	case file.Queue != e.Queue():
		tb.Fatalf("mongostoretest: %s has runs of the queue %q, which an engine of the queue %q would not continue; set Options.Queue",
			path, file.Queue, e.Queue())
	case !slices.ContainsFunc(file.Runs, isRunOfUser):
		tb.Fatalf("mongostoretest: %s has only the runs in which schedules keep their state, so it checks no workflow; "+
			"start a run with the deployed code, and create another file with SaveRuns", path)
	}
	for i, run := range file.Runs {
		if err := engine.CheckSaved(context.Background(), run); errors.Is(err, mongostore.ErrConflict) {
			tb.Errorf("mongostoretest: the code cannot continue a run in %s: %v", path, err)
		} else if err != nil {
			tb.Errorf("mongostoretest: run %d in %s is damaged: %v; %s", i+1, path, err, remedy)
		}
	}
}

func readRunsFile(path string) (file runsFile[json.RawMessage], err error) {
	data, err := os.ReadFile(path)
	if err != nil {
		return file, err
	}
	text, err := textinput.Decode(data)
	if err != nil {
		return file, err
	}
	err = json.Unmarshal([]byte(text), &file)
	return file, err
}

// isRunOfUser reports whether a saved run is not the own run of an editable schedule, which older files contain.
func isRunOfUser(text json.RawMessage) bool {
	var run struct {
		Snapshot struct {
			mongostore.Header
			Input runformat.Payload
		}
	}
	return json.Unmarshal(text, &run) != nil || !runformat.IsCron(run.Snapshot.ID, run.Snapshot.DefinitionID, run.Snapshot.Input)
}

// savedRuns is the part of a flow.Engine that SaveRuns and CheckRuns use. The methods are documented on their implementations, in
// hooks.go of package flow.
type savedRuns interface {
	ReadUnfinished(ctx context.Context) ([]any, error)
	CheckSaved(ctx context.Context, text []byte) error
}

func savedRunsOf(tb testing.TB, e *flow.Engine) savedRuns {
	tb.Helper()
	if e == nil {
		tb.Fatalf("mongostoretest: the engine is nil; pass the result of flow.New, with your workflows registered")
	}
	return hook.SavedRuns(e).(savedRuns)
}
