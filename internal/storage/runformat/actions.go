package runformat

import "go.mongodb.org/mongo-driver/v2/bson"

// StepRole says whether and by whom a step is undone. It is empty in older steps.
type StepRole string

// The roles of steps.
const (
	PlainRole   StepRole = "plain"
	PaymentRole StepRole = "payment" // the step has its own StepOptions.IgnoreCancel, so the workflow function may have to undo it
	ActionRole  StepRole = "action"  // the engine undoes the step
	UndoRole    StepRole = "undo"    // the step undoes an action
)

// The states of an action. flow.ActionInfo documents them.
const (
	ActionOpen    = "open"
	ActionFailed  = "failed"
	ActionKept    = "kept"
	ActionUndoing = "undoing"
	ActionUndone  = "undone"
)

// Undoing is the decision to undo actions, and then to finish the run with the given outcome.
type Undoing struct {
	ValidIn   bson.ObjectID `json:"valid_in"` // the generation in which this value applies; see FirstOptions
	Steps     []string      `json:"steps"`    // the actions to undo, oldest first
	Status    string        `json:"status"`   // with Error and Result, the run's outcome once the actions are undone
	Error     string        `json:"error,omitempty"`
	Result    Payload       `json:"result,omitzero"`
	SawCancel bool          `json:"saw_cancel,omitempty"` // the function had received ErrCancelled
}

// IsUndoing reports whether the run has decided to undo actions. Its workflow function is then never called again. Callers must
// also check that the run is unfinished, because an older run that was terminated may still have Undoing.
func (s *GenerationState) IsUndoing() bool {
	return len(s.Undoing.Steps) > 0 && s.Undoing.ValidIn == s.Generation
}
