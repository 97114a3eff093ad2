package main

import (
	"context"
	"encoding/json/v2"
	"flag"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/admin"
)

type listFilter struct {
	statuses                         []string
	definitionID, parentID, idPrefix string
	labels                           labelFlags
	handlerName, eventKey, eventType string
	paused, finished, restored       bool
}

// addStatuses adds the statuses in a value of -status, which is a list. A status that contains a comma is written alone, as a JSON string.
func (f *listFilter) addStatuses(value string) error {
	if value == "" { // rejectBlankFlags reports it
		return nil
	}
	statuses := admin.SplitList(value)
	if strings.HasPrefix(value, `"`) {
		statuses = []string{""}
		if json.Unmarshal([]byte(value), &statuses[0]) != nil {
			return errStatusSyntax
		}
	}
	if slices.Contains(statuses, "") {
		return errStatusSyntax
	}
	f.statuses = append(f.statuses, statuses...)
	return nil
}

type labelFlags map[string]string

func (l labelFlags) String() string { return "" }

func (l labelFlags) Set(text string) error {
	key, value, found := strings.Cut(text, "=")
	if !found {
		return errLabelSyntax
	}
	if previous, twice := l[key]; twice && previous != value {
		return errDuplicateLabel
	}
	l[key] = value
	return nil
}

var (
	errStatusSyntax   = usageErrorf("must be a status, a list such as A,B, or one status as a JSON string")
	errLabelSyntax    = usageErrorf("must be KEY=VALUE")
	errDuplicateLabel = usageErrorf("has two values for one key, but each label key may be given only once")
)

var listCmd = subcommand{
	name:                  "list",
	defineFlags:           listCommand,
	triesQueuesIfNotFound: true,
	triesQueuesIfEmpty:    true,
	summary:               "list executions by status, definition, parent or labels",
	extraArgsHint:         "to filter, use `mongostore list -begins order-10` or `mongostore list -label customer=bob`",
	help:                  "  Example: mongostore list -label customer=bob\n",
}

func listCommand(flags *flag.FlagSet) commandFunc {
	f := listFilter{labels: labelFlags{}}
	flags.Func("status", "only this `STATUS`, or any of a list such as A,B; repeatable", f.addStatuses)
	flags.StringVar(&f.definitionID, "definition", "", "only executions of definition `ID`")
	flags.StringVar(&f.parentID, "parent", "", "only children of execution `ID`")
	flags.StringVar(&f.idPrefix, "begins", "", "only executions whose ID starts with `TEXT`")
	flags.Var(f.labels, "label", "only executions with the label `KEY=VALUE`; repeatable")
	flags.BoolVar(&f.paused, "paused", false, "only paused executions")
	flags.BoolVar(&f.restored, "restored", false, "only runs that after-restore has paused; implies -flow")
	flags.BoolVar(&f.finished, "finished", false, "only finished executions, the most recent first")
	flags.StringVar(&f.handlerName, "handler", "", "with -outbox: only deliveries to handler `NAME`")
	flags.StringVar(&f.eventKey, "key", "", "with -outbox: only events with this `KEY`, in order")
	flags.StringVar(&f.eventType, "type", "", "with -outbox: only events of this `TYPE`")
	limit := addLimitFlag(flags)
	return func(ctx context.Context, a *app, _ []string) error {
		store, err := a.openBackend(ctx)
		if err != nil {
			return err
		}
		noun, _ := a.itemNouns()
		t := a.newTableWriter(store.listColumns())
		hasLimitWait := false
		err = printItems(a, *limit, "no "+noun+" matches", store.listRows(ctx, f), func(r listRow) {
			t.addRow(r.tableCells(a))
			run, _ := r.(executionRow)
			hasLimitWait = hasLimitWait || a.useFlow && run.beginsWithLimitWait()
		})
		_ = t.Flush() // the command ignores write errors in all text output
		if hasLimitWait {
			a.logf("for the runs that wait for a limit, see `%s`", a.queueCommand("limits"))
		}
		return err
	}
}
