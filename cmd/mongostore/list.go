package main

import (
	"context"
	"flag"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

type listFilter struct {
	statuses                         string // comma-separated
	definitionID, parentID, idPrefix string
	labels                           labelFlags
	handlerName, eventKey, eventType string
}

type labelFlags map[string]string

func (l labelFlags) String() string { return "" }

func (l labelFlags) Set(text string) error {
	key, value, found := strings.Cut(text, "=")
	if !found {
		return errLabelSyntax
	}
	if _, twice := l[key]; twice {
		return errDuplicateLabel
	}
	l[key] = value
	return nil
}

var (
	errLabelSyntax    = usageErrorf("a label must be KEY=VALUE")
	errDuplicateLabel = usageErrorf("each label key may be given only once")
)

func (f listFilter) executionListOptions() mongostore.ListOptions {
	opts := mongostore.ListOptions{DefinitionID: f.definitionID, ParentID: f.parentID, IDPrefix: f.idPrefix, Labels: f.labels}
	if f.statuses != "" {
		opts.Statuses = strings.Split(f.statuses, ",")
	}
	return opts
}

func (f listFilter) outboxListOptions() outbox.ListOptions {
	return outbox.ListOptions{Handler: f.handlerName, Key: f.eventKey, Type: f.eventType, Status: f.statuses}
}

func listCommand(flags *flag.FlagSet) commandFunc {
	f := listFilter{labels: labelFlags{}}
	flags.StringVar(&f.statuses, "status", "", "only this `STATUS`; executions accept a list, such as A,B")
	flags.StringVar(&f.definitionID, "definition", "", "only executions of definition `ID`")
	flags.StringVar(&f.parentID, "parent", "", "only children of execution `ID`")
	flags.StringVar(&f.idPrefix, "begins", "", "only executions whose ID starts with `TEXT`")
	flags.Var(f.labels, "label", "only executions with the label `KEY=VALUE`; repeatable")
	flags.StringVar(&f.handlerName, "handler", "", "with -outbox: only deliveries to handler `NAME`")
	flags.StringVar(&f.eventKey, "key", "", "with -outbox: only events with this `KEY`, in order")
	flags.StringVar(&f.eventType, "type", "", "with -outbox: only events of this `TYPE`")
	limit := addLimitFlag(flags)
	return func(ctx context.Context, a *app, _ []string) error {
		store, err := a.openBackend(ctx)
		if err != nil {
			return err
		}
		emptyMessage := "no execution matches"
		if a.useOutbox {
			emptyMessage = "no delivery matches"
		} else if a.useFlow {
			emptyMessage = "no run matches"
		}
		t := a.newTableWriter(store.listColumns())
		defer func() { _ = t.Flush() }() // the command ignores write errors in all text output
		return printItems(a, *limit, emptyMessage, store.listRows(ctx, f), func(r listRow) { t.addRow(r.tableCells(a)) })
	}
}

func addLimitFlag(flags *flag.FlagSet) *int {
	return flags.Int("limit", -1, "print at most `N` rows, 0 for all (default 50, or all with -json)")
}
