package runquery

import (
	"errors"
	"fmt"

	"github.com/execstore/mongostore"
)

// Repair holds the arguments of flow.Engine.Rewind, or of flow.Engine.ResolveStep if Resolves is set.
type Repair struct {
	Run, Call string
	Except    []string
	Resolves  bool
	Result    any
	Failure   error
}

// NewFailure returns the Repair.Failure for the text and the flow.Code that an operator has typed. It returns nil if both are empty.
func NewFailure(text string, code error) error {
	switch hasCode := code.Error() != ""; {
	case hasCode && text != "":
		return fmt.Errorf("%s: %w", text, code)
	case hasCode:
		return code
	case text != "":
		return errors.New(text)
	}
	return nil
}

// Preview describes the effects of a Repair to an operator. The mongostore CLI and the web monitor show the same texts.
type Preview struct {
	Sections []Section `json:"sections,omitempty"`
	Notes    []string  `json:"notes,omitempty"`
	IsRepeat bool      `json:"-"` // the repair has been made already
	Token    string    `json:"-"` // a hash of the previewed effects; Control.Repair refuses if they have changed since
}

// Section lists the calls on which a repair has the same effect, such as the steps that will run again. Title names that effect.
type Section struct {
	Title string        `json:"title"`
	Calls []PreviewCall `json:"calls"`
}

// PreviewCall is an entry of a Section.
type PreviewCall struct {
	Name      string   `json:"name"`
	Marks     []string `json:"marks,omitempty"`
	MayExcept bool     `json:"-"` // an operator may add Name to Repair.Except
}

// UncheckedJSONWarning is the warning for an operator who types a JSON value for a run, such as the result of a step.
const UncheckedJSONWarning = "The JSON is not checked against the workflow's type, and is stored unencrypted. " +
	"A wrong type blocks the run, and so does a misspelt or unknown member."

// Refusal is the error for a repair that the run's state forbids. It says why, and what to do instead. The run is unchanged.
type Refusal string

func (r Refusal) Error() string { return "flow: " + string(r) }

// Unwrap returns mongostore.ErrConflict.
func (Refusal) Unwrap() error { return mongostore.ErrConflict }
