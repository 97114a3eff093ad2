package main

import (
	"context"
	"flag"
	"slices"
	"sync/atomic"
	"time"
)

type deadLetterFilter struct{ causeSubstring, executionID, handlerName string }

func (s *deadLetterFilter) addFlags(flags *flag.FlagSet) {
	flags.StringVar(&s.causeSubstring, "cause", "", "only dead letters whose cause contains `TEXT`")
	flags.StringVar(&s.executionID, "execution", "", "only dead letters of execution `ID`")
	flags.StringVar(&s.handlerName, "handler", "", "with -outbox: only dead letters of handler `NAME`")
}

var deadCmd = subcommand{
	name:          "dead",
	defineFlags:   listDeadLettersCommand,
	summary:       "list dead letters",
	extraArgsHint: "to inspect one execution, use `mongostore show ID`",
	help:          "  To deliver them, use requeue. To remove them for good, use discard.\n",
}

func listDeadLettersCommand(flags *flag.FlagSet) commandFunc {
	var filter deadLetterFilter
	filter.addFlags(flags)
	limit := addLimitFlag(flags)
	causes := addCausesFlag(flags)
	return func(ctx context.Context, a *app, _ []string) error {
		store, err := a.openBackend(ctx)
		if err != nil {
			return err
		}
		defer a.noteOmittedQueues(ctx)
		emptyMessage := "no dead letters"
		if filter != (deadLetterFilter{}) {
			emptyMessage = "no dead letter matches"
		}
		letters := store.deadLetters(ctx, filter)
		if *causes {
			return a.printCauseCounts(*limit, emptyMessage, letters, func(e pendingOrDeadEntry) time.Time { return e.BuriedAt })
		}
		return printItems(a, *limit, emptyMessage, letters, func(e pendingOrDeadEntry) { e.print(a) })
	}
}

var requeueCmd = subcommand{
	name:         "requeue",
	argsSynopsis: "[ENTRY...]",
	maxArgs:      -1,
	defineFlags:  requeueCommand,
	changesData:  true,
	summary:      "requeue dead letters for delivery, selected by ID or by cause",
	help: "  To keep the order, the earlier dead letters of the same execution, or of the\n" +
		"  same handler and key, are requeued too.\n",
}

func requeueCommand(flags *flag.FlagSet) commandFunc {
	selection := addDeadLetterSelection(flags)
	return func(ctx context.Context, a *app, ids []string) error {
		store, found, err := selection.find(ctx, a, ids)
		if err != nil {
			return err
		}
		earlier, err := store.earlierDeadLetters(ctx, found.letters)
		if err != nil {
			return err
		}
		sortInDeliveryOrder(earlier)
		letters := slices.Concat(found.letters, earlier)
		sortInDeliveryOrder(letters) // or a worker could deliver a later event before an earlier one is requeued
		c := a.changeDeadLetters(letters, store.requeue,
			"not requeued (malformed, or changed by another process; "+a.suggest("discard")+" removes malformed ones)")
		c.effectDescription = "be requeued, with the attempt count reset" + describeEarlierDeadLetters(earlier)
		c.earlierIDs = idsOf(earlier)
		c.successHint = "Run `" + a.storeCommand("watch") + "` to confirm that PENDING falls and DEAD does not rise.\n"
		return a.applyChange(ctx, c)
	}
}

// describeEarlierDeadLetters continues the sentence of a preview. It names only the first few, and -json lists all.
func describeEarlierDeadLetters(earlier []pendingOrDeadEntry) string {
	const maxNamed = 10
	if len(earlier) == 0 {
		return ""
	}
	text := "; to keep the order, that includes " + pluralize(len(earlier), "earlier dead letter", "earlier dead letters") + ":"
	for _, e := range earlier[:min(len(earlier), maxNamed)] {
		text += " " + shellQuoteID(e.ID)
	}
	if len(earlier) > maxNamed {
		text += " and others, which -json lists"
	}
	return text
}

func (x *executionBackend) earlierDeadLetters(ctx context.Context, selected []pendingOrDeadEntry) (all []pendingOrDeadEntry, _ error) {
	earlier, err := x.EarlierDeadLetters(ctx, storeEntriesOf(selected))
	for _, e := range earlier {
		all = append(all, newEntry(e, 0))
	}
	return all, err
}

func (d *outboxBackend) earlierDeadLetters(ctx context.Context, selected []pendingOrDeadEntry) (all []pendingOrDeadEntry, _ error) {
	earlier, err := d.EarlierDeadLetters(ctx, idsOf(selected))
	for _, delivery := range earlier {
		all = append(all, entryFromDelivery(delivery))
	}
	return all, err
}

// deadLetterSelection holds the flags with which requeue and discard select dead letters.
type deadLetterSelection struct {
	filter deadLetterFilter
	all    bool
}

func addDeadLetterSelection(flags *flag.FlagSet) *deadLetterSelection {
	s := &deadLetterSelection{}
	s.filter.addFlags(flags)
	flags.BoolVar(&s.all, "all", false, flags.Name()+" all dead letters")
	return s
}

// selectedDeadLetters holds the dead letters to requeue or discard. To save memory, it drops their payloads and error texts, and keeps only
// a count for each cause.
type selectedDeadLetters struct {
	letters []pendingOrDeadEntry
	causes  causeCounts
}

func (s *selectedDeadLetters) add(e pendingOrDeadEntry) {
	s.causes.add(e.Error, e.BuriedAt)
	s.letters = append(s.letters, e.withoutPayload())
}

// find opens the store, and returns the dead letters with the given IDs or, if ids is empty, those that the flags
// select. It fails if there is none.
func (s *deadLetterSelection) find(ctx context.Context, a *app, ids []string) (backend, *selectedDeadLetters, error) {
	if (len(ids) > 0) == (s.filter != deadLetterFilter{} || s.all) {
		return nil, nil, usageErrorf("%s requires exactly one of: entry IDs, or a selection such as -cause TEXT or -all; "+
			"run %s to list dead letters", a.line.cmd.name, a.suggest("dead"))
	}
	store, err := a.openBackend(ctx)
	if err != nil {
		return nil, nil, err
	}
	found := &selectedDeadLetters{causes: causeCounts{}}
	for _, id := range uniqueIDs(ids) {
		e, err := store.findDeadLetter(ctx, id)
		if err != nil {
			return nil, nil, store.explainMissingEntry(ctx, id, err)
		}
		found.add(e)
	}
	if len(ids) > 0 {
		return store, found, nil
	}
	for e, err := range store.deadLetters(ctx, s.filter) {
		if err != nil {
			return nil, nil, err
		}
		found.add(e)
	}
	if len(found.letters) == 0 {
		hint := "run `" + a.storeCommand("dead") + "` to list them"
		if id := s.filter.executionID; id != "" {
			hint += ", or " + a.suggest("show", id) + " for those of its children"
		}
		return nil, nil, &exitError{exitNotFound, "no dead letter matches", hint}
	}
	return store, found, nil
}

// changeDeadLetters returns a plannedChange that passes the dead letters to the function change, 100 at a time. If some stay unchanged, the
// plannedChange fails with an error such as "3 dead letters were ...", and ifSkipped completes that sentence.
func (a *app) changeDeadLetters(
	letters []pendingOrDeadEntry, change func(context.Context, []pendingOrDeadEntry) (int, error), ifSkipped string,
) plannedChange {
	var done atomic.Int64
	return plannedChange{
		affectedCount: int64(len(letters)), singularNoun: "dead letter", pluralNoun: "dead letters", doneCount: &done,
		perform: func(ctx context.Context) (int64, error) {
			for batch := range slices.Chunk(letters, 100) {
				n, err := change(ctx, batch)
				done.Add(int64(n))
				if err != nil {
					return done.Load(), err
				}
			}
			if remaining := int64(len(letters)) - done.Load(); remaining > 0 {
				problem := pluralize(remaining, "dead letter was ", "dead letters were ") + ifSkipped
				return done.Load(), &exitError{exitProblemFound, problem, "run `" + a.storeCommand("dead") + "` to list the rest"}
			}
			return done.Load(), nil
		},
	}
}
