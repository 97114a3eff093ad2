package monitor

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"maps"
	"net/http"
	"net/url"
	"slices"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// runRepairView is the part of a confirmationPage that previews a rewind, or the resolution of a step.
type runRepairView struct {
	runquery.Repair
	runquery.Preview
	Form   url.Values
	IsUndo bool
}

func parseRunRepair(form url.Values, selected []string) runquery.Repair {
	return runquery.Repair{
		Run: unescapeFilterValue(selected[0]), Call: unescapeFilterValue(form.Get("call")),
		Except: selectedIDs(form["except"]), Resolves: form.Get("do") == "resolve step",
	}
}

func (m *monitor) describeRunRepair(r *pageRequest, selected []string) (*confirmationPage, error) {
	args := parseRunRepair(r.form, selected)
	preview, err := runquery.ControlOf(m.runs.engine).Preview(r.ctx, args)
	page := &confirmationPage{
		Question: "Rewind to “" + escapeAndTruncateLine(args.Call) + "”?", Button: "Rewind",
		Repair: &runRepairView{args, preview, r.form, runformat.ParseCall(args.Call).Kind == runformat.UndoKind},
	}
	if args.Resolves {
		page.Question = "Resolve “" + escapeAndTruncateLine(args.Call) + "”?"
		page.Button = "Resolve"
	}
	if err != nil {
		page.Button = ""
		page.Problem = explainRepairError(err, "")
	}
	return page, nil
}

// performRunRepair performs a rewind or a resolve that the operator has confirmed. The form's token identifies the preview, including the
// steps to keep. If the operator has ticked another "Keep" box since the preview, the token does not match, and package flow refuses the
// repair.
func (m *monitor) performRunRepair(r *pageRequest, selected []string) (string, error) {
	args := parseRunRepair(r.form, selected)
	token := r.form.Get("token")
	if token == "" || len(selected) != 1 {
		return "", invalidFormError("The form must come from the preview of one run.")
	}
	if result := r.typedJSON("result"); result != "" {
		if err := validateJSON("result", result); err != nil {
			return "", err
		}
		args.Result = json.RawMessage(result)
	}
	args.Failure = runquery.NewFailure(admin.TrimInvisible(r.form.Get("failure")), flow.Code(admin.TrimInvisible(r.form.Get("code"))))
	if args.LacksOutcome() {
		return "", invalidFormError("Enter a result or an error. If the step returns nothing, enter null as the result.")
	}
	// A repair takes several writes, which a closed tab or a proxy's timeout must not cut short. Each write has a timeout of its own.
	ctx := context.WithoutCancel(r.ctx)
	if err := runquery.ControlOf(m.runs.engine).Repair(ctx, args, token); err != nil {
		return "", explainRepairError(err, "The repair may have been applied. Reload this page to repeat it before you resume the run.")
	}
	return map[bool]string{false: "rewound", true: "resolved"}[args.Resolves], nil
}

// explainRepairError returns the error page for a failed repair. If package flow has refused the repair, the page shows its message, which
// says what to do. For any other error, advice replaces the page's usual text, unless it is empty.
func explainRepairError(err error, advice string) *pageError {
	switch {
	case errors.Is(err, mongostore.ErrConflict), errors.Is(err, flow.ErrFinished), errors.Is(err, flow.ErrTooManySignals):
		return &pageError{Code: http.StatusConflict, Title: "Repair refused", Detail: err.Error()}
	case errors.Is(err, mongostore.ErrInvalid), errors.Is(err, mongostore.ErrTooLarge):
		return &pageError{Code: http.StatusBadRequest, Title: "Invalid repair", Detail: err.Error()}
	}
	problem := toPageError(err)
	problem.Text = cmp.Or(advice, problem.Text)
	return problem
}

// setResolvable lists the pending steps and undos that an operator can resolve, which are those without a checkpoint. Most are in
// p.Stored.Calls. If an action's step or an undo crashes the process on every attempt, it is never stored there, so setResolvable also
// derives names from d.Actions.
func (p *runPage) setResolvable(d *flow.Description) {
	names := slices.Collect(maps.Keys(p.Stored.Calls))
	nextUndo := ""
	hasOutcome := map[string]bool{}
	for _, cp := range d.Checkpoints {
		hasOutcome[cp.Name] = true
	}
	for _, action := range d.Actions {
		if step := runformat.StepCall(action.Step, p.Stored.Resumes[action.Step]); !hasOutcome[step] {
			names = append(names, step)
		} else if action.State == runformat.ActionUndoing { // actions are undone newest first, so the last match is the next undo
			nextUndo = runformat.UndoKind.Call(action.Step)
		}
	}
	for _, name := range sortedSet(append(names, nextUndo)) {
		if call := p.parseCallName(name); !hasOutcome[name] && (call.Type == runformat.StepKind || call.Type == runformat.UndoKind) {
			p.Resolvable = append(p.Resolvable, call)
		}
	}
}
