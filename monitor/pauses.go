package monitor

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runs/runquery"
)

// This file shows, begins and ends the pauses of workflows and of outbox handlers.

func (m *monitor) workflowPauses() admin.Pausable { return runquery.PausableWorkflows(m.runs.engine) }

func (m *monitor) handlerPauses() admin.Pausable { return m.outboxStore.PausableHandlers() }

// pauseTable lists the pauses of a queue or of the outbox.
type pauseTable struct {
	admin.Pausable
	Rows     []pauseRow
	Unpaused []string
}

type pauseRow struct {
	admin.Pause
	Began timeView
}

func (m *monitor) loadPauses(r *pageRequest) (loadedPage, error) {
	var kinds []admin.Pausable
	if m.runs != nil && m.runs.err == nil {
		kinds = append(kinds, m.workflowPauses())
	}
	if m.outboxStore != nil {
		kinds = append(kinds, m.handlerPauses())
	}
	var tables []pauseTable
	for _, kind := range kinds {
		names, namesErr := kind.Names(r.ctx)
		pauses, err := kind.Pauses(r.ctx)
		if err := errors.Join(namesErr, err); err != nil {
			return loadedPage{}, err
		}
		table := pauseTable{Pausable: kind, Unpaused: names}
		for _, p := range pauses {
			table.Rows = append(table.Rows, pauseRow{p, r.newTimeView(p.Since)})
			table.Unpaused = slices.DeleteFunc(table.Unpaused, func(name string) bool { return name == p.Name && !p.IsEnding })
		}
		tables = append(tables, table)
	}
	return loadedPage{title: "Pauses", templateData: tables}, nil
}

func (m *monitor) readWorkflowPause(r *pageRequest, p *runPage) error {
	if !p.Summary.FinishedAt.IsZero() {
		return nil
	}
	pause, err := m.runs.queries.PauseOf(r.ctx, p.Summary.DefinitionID)
	if pause != nil {
		p.WorkflowPause = &pauseRow{*pause, r.newTimeView(pause.Since)}
	}
	return err
}

// addPauses adds a finding for each pause of kind.
func (l *findingList) addPauses(r *pageRequest, kind admin.Pausable) {
	pauses, err := kind.Pauses(r.ctx)
	if err != nil {
		l.addUnreadable("The list of paused "+kind.Noun+"s", pageURL("pauses"), err)
	}
	for _, p := range pauses {
		subject := fmt.Sprintf("The %s “%s”", kind.Noun, escapeAndTruncateLine(p.Name))
		if p.IsEnding {
			l.add(urgencyBlocked, subject+" is only partly resumed", pageURL("pauses"), "If this lasts, resume it again.")
			continue
		}
		l.add(urgencyPaused, subject+" has been paused for "+r.newTimeView(p.Since).Age(), pageURL("pauses"), escapeAndTruncateLine(p.Reason))
	}
}

// pauseKind returns the action that pauses the one workflow or handler that a form names.
func pauseKind(kindOf func(*monitor) admin.Pausable) performFunc {
	return func(m *monitor, r *pageRequest, selected []string) (string, error) {
		kind := kindOf(m)
		pause := func(ctx context.Context, name string) (bool, error) { return kind.Pause(ctx, name, r.typedReason()) }
		return changePause(r, kind.Noun, selected, pause, "pause began", "pause exists")
	}
}

func resumeKind(kindOf func(*monitor) admin.Pausable) performFunc {
	return func(m *monitor, r *pageRequest, selected []string) (string, error) {
		kind := kindOf(m)
		return changePause(r, kind.Noun, selected, kind.Resume, "pause ended", "no pause")
	}
}

func changePause(
	r *pageRequest, noun string, selected []string, apply func(context.Context, string) (bool, error), ifChanged, ifUnchanged string,
) (string, error) {
	if len(selected) != 1 || selected[0] == "" {
		return "", invalidFormError("Choose one " + noun + ".")
	}
	isChanged, err := apply(r.ctx, unescapeFilterValue(selected[0]))
	switch {
	case errors.Is(err, mongostore.ErrNotFound):
		return "", &pageError{Code: http.StatusNotFound, Title: "Unknown " + noun, Text: "Nothing was changed.", Detail: err.Error()}
	case isChanged:
		return ifChanged, err
	}
	return ifUnchanged, err
}

var pauseNotices = map[string]notice{
	"pause began":  {"The pause has begun. Calls in progress finish, and within about a second no further one begins.", true},
	"pause exists": {"Nothing was changed. The pause had already begun.", false},
	"pause ended":  {"The pause has ended. Work that had failed before still waits for its next retry.", true},
	"no pause":     {"Nothing was changed. The pause had already ended.", false},
}
