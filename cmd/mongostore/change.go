package main

import (
	"context"
	"sync/atomic"
)

// change is a write operation. It is always announced, but only performed with -yes.
type change struct {
	verb             string // name of the subcommand, such as "requeue"
	affected         int64  // number of items that the change affects
	singular, plural string // noun for the affected items, such as "entry" and "entries"
	effect           string // completes the sentence "3 entries will ...", such as "be deleted"
	successHint      string // printed after at least one item was changed
	progress         *atomic.Int64
	perform          func(ctx context.Context) (int64, error)
}

// changeResult is the -json output of a change. Scripts depend on its JSON field names.
type changeResult struct {
	Action string `json:"action"`
	Found  int64  `json:"found"`
	Done   int64  `json:"done"`
}

// apply announces the change, performs it if -yes is set, and prints the result.
func (a *app) apply(ctx context.Context, c change) (err error) {
	if c.affected == 0 {
		a.logf("nothing to %s", c.verb)
	} else {
		will := "would"
		if a.yes {
			will = "will"
		}
		a.logf("%s in database %s %s %s", pluralize(c.affected, c.singular, c.plural), a.db, will, c.effect)
	}
	out := changeResult{Action: c.verb, Found: c.affected}
	if a.yes && c.affected > 0 {
		end := a.showProgress(c.plural+" done", c.progress)
		out.Done, err = c.perform(ctx)
		end()
	}
	if a.json {
		if printErr := a.printJSON(out); printErr != nil {
			return printErr
		}
	} else if a.yes {
		a.printf("%s: %d of %s\n", c.verb, out.Done, pluralize(out.Found, c.singular, c.plural))
		if out.Done > 0 {
			a.printf("%s", c.successHint)
		}
	}
	if err == nil && !a.yes && c.affected > 0 {
		return &failure{exitDryRun, "nothing was changed", "run again with -yes to apply"}
	}
	return err
}
