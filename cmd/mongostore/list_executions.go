package main

import (
	"context"
	"iter"
	"slices"
	"time"

	"github.com/execstore/mongostore"
)

// executionRow is an execution as the list subcommand prints it. Scripts depend on its JSON field names.
type executionRow struct {
	ID         string            `json:"id"`
	Definition string            `json:"definition,omitempty"`
	Parent     string            `json:"parent,omitempty"`
	Status     string            `json:"status,omitempty"`
	Outcome    string            `json:"outcome,omitempty"`
	ActivePath string            `json:"active_path,omitempty"`
	Labels     map[string]string `json:"labels,omitempty"`
	Version    int64             `json:"version"`
	UpdatedAt  time.Time         `json:"updated_at,omitzero"`
	FinishedAt time.Time         `json:"finished_at,omitzero"`
	PausedAt   time.Time         `json:"paused_at,omitzero"`
	Restored   bool              `json:"paused_after_restore,omitempty"`
	Damage     string            `json:"damage,omitempty"`
}

func newExecutionRow(s mongostore.Summary) executionRow {
	row := executionRow{
		ID: s.ID, Definition: s.DefinitionID, Parent: s.ParentID, Status: s.Status, Outcome: s.Outcome, ActivePath: s.ActivePath,
		Labels: s.Labels(), Version: s.Version, UpdatedAt: s.UpdatedAt, FinishedAt: s.FinishedAt, PausedAt: s.PausedAt,
		Restored: s.PausedAfterRestore,
	}
	if s.Err != nil {
		row.Damage = s.Err.Error()
	}
	return row
}

func (x *executionBackend) listColumns() []string {
	if x.app.line.isSet("finished") {
		return []string{"FINISHED", "STATUS", "DEFINITION", "ID"}
	}
	return []string{"UPDATED", "STATUS", "DEFINITION", "ID"}
}

// tableCells returns the row's cells. The ID comes last, because it may be long and users copy it.
func (e executionRow) tableCells(a *app) []string {
	const maxCellWidth = 24
	at := e.UpdatedAt
	status := truncate(escapeLine(e.Status), maxCellWidth)
	if a.line.isSet("finished") {
		at = e.FinishedAt
	}
	switch {
	case e.Damage != "":
		status = "(damaged)"
	case e.Restored:
		status = joinWords([]string{status, "(paused after restore)"})
	case !e.PausedAt.IsZero():
		status = joinWords([]string{status, "(paused)"})
	case a.useFlow && e.beginsWithLimitWait():
		status += " (" + truncate(escapeLine(e.ActivePath), maxCellWidth) + ")"
	}
	return []string{a.formatAge(at), status, truncate(escapeLine(e.Definition), maxCellWidth), shellQuoteID(e.ID)}
}

func (x *executionBackend) listRows(ctx context.Context, f listFilter) iter.Seq2[listRow, error] {
	return func(yield func(listRow, error) bool) {
		statuses := slices.Compact(slices.Sorted(slices.Values(f.statuses)))
		opts := mongostore.ListOptions{
			Statuses: statuses, DefinitionID: f.definitionID, ParentID: f.parentID, IDPrefix: f.idPrefix, Labels: f.labels,
			Paused: f.paused || f.restored,
		}
		pages := x.listPages(ctx, opts)
		if f.finished {
			pages = followCursors(ctx, opts, x.listFinished)
		}
		for page, err := range pages {
			if err == nil && f.restored {
				page = slices.DeleteFunc(page, func(s mongostore.Summary) bool { return !s.PausedAfterRestore })
			}
			if err != nil {
				yield(nil, err)
				return
			}
			for _, s := range page {
				if !yield(newExecutionRow(s), nil) {
					return
				}
			}
		}
	}
}
