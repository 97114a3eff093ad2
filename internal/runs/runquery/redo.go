package runquery

// RedoKind says what flow.Engine.Redo does with a run.
type RedoKind int

// The kinds of a RedoPlan.
const (
	RedoRefused     RedoKind = iota // the run stays unchanged
	RedoResumes                     // the run is resumed, and keeps its results and its idempotency keys
	RedoBeginsAgain                 // the run begins again as a new period, with new idempotency keys
)

// RedoPlan describes the effects of flow.Engine.Redo on one failure of a run.
type RedoPlan struct {
	Kind RedoKind
	// Reason says why the redo is refused, and names the remedy. It is empty for the other kinds.
	Reason string
	// Repeats names the steps that have succeeded and will execute again, such as "step email". It includes undone actions and the steps of
	// descendants, and has each name once. It is empty unless the run begins again.
	Repeats []string
	// Version is the version of the run that the plan saw.
	Version int64
}
