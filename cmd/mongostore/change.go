package main

import (
	"cmp"
	"context"
	"strings"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/internal/runs/runquery"
)

// plannedChange is a change that the user requested with a subcommand such as requeue or purge. The change
// is always previewed, but is performed only if -yes is set.
type plannedChange struct {
	affectedCount            int64
	singularNoun, pluralNoun string            // noun for the affected items, such as "entry" and "entries"; by default itemNouns
	effectDescription        string            // completes the sentence "3 entries will ...", such as "be deleted"
	successHint              string            // printed after at least one item was changed
	cutoff                   time.Time         // for purge: only items that finished before this time are affected
	oldQuota, newQuota       *quotaRow         // for limits set
	preview                  *runquery.Preview // for rewind and resolve
	earlierIDs               []string          // for requeue: the dead letters that are included to keep the order
	redo                     *runquery.RedoPreview
	confirmingFlags          string // the flags that tie a call with -yes to this preview
	doneCount                *atomic.Int64
	perform                  func(ctx context.Context) (int64, error)
}

// changeResult is the -json output of a plannedChange. Scripts depend on its JSON field names.
type changeResult struct {
	Action string `json:"action"`
	Found  int64  `json:"found"`
	Done   int64  `json:"done"`

	Cutoff  time.Time         `json:"cutoff,omitzero"`
	Old     *quotaRow         `json:"old,omitempty"`
	New     *quotaRow         `json:"new,omitempty"`
	Preview *runquery.Preview `json:"preview,omitempty"`
	Earlier []string          `json:"earlier,omitempty"`

	Redo *runquery.RedoPreview `json:"redo,omitempty"`
}

// applyChange describes the change to the user, performs it if -yes is set, and prints the result.
func (a *app) applyChange(ctx context.Context, c plannedChange) (err error) {
	name := a.line.cmd.name
	if c.singularNoun == "" {
		c.singularNoun, c.pluralNoun = a.itemNouns()
	}
	if c.affectedCount == 0 {
		a.logf("nothing to %s", name[strings.LastIndex(name, " ")+1:])
	} else {
		will := "would"
		if a.changesConfirmed {
			will = "will"
		}
		a.logf("%s in database %s %s %s", pluralize(c.affectedCount, c.singularNoun, c.pluralNoun), a.dbName, will, c.effectDescription)
	}
	out := changeResult{Action: name, Found: c.affectedCount, Cutoff: c.cutoff, Old: c.oldQuota, New: c.newQuota, Preview: c.preview}
	out.Earlier = c.earlierIDs
	out.Redo = c.redo
	if a.changesConfirmed && c.affectedCount > 0 {
		end := a.showProgress(c.pluralNoun+" done", cmp.Or(c.doneCount, new(atomic.Int64)))
		out.Done, err = c.perform(ctx)
		end()
	}
	if a.jsonOutput {
		if printErr := a.printJSON(out); printErr != nil {
			return printErr
		}
	} else if a.changesConfirmed {
		a.printf("%s: %d of %s\n", name, out.Done, pluralize(out.Found, c.singularNoun, c.pluralNoun))
		if out.Done > 0 {
			a.printf("%s", c.successHint)
		}
	}
	if err == nil && !a.changesConfirmed && c.affectedCount > 0 {
		flag := joinWords([]string{c.confirmingFlags, "-yes", a.impliedFlag}) // so that the change reaches the store of this preview
		if a.line.hasSeparator {
			flag += " before --"
		}
		return &exitError{exitDryRun, "nothing was changed", "run again with " + flag + " to apply"}
	}
	return err
}
