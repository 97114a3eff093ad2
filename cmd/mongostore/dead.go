package main

import (
	"context"
	"flag"
	"iter"
	"strings"
	"time"
)

// deadLetterFilter holds the filter flags that the dead and requeue subcommands share.
type deadLetterFilter struct{ causeSubstring, executionID, handlerName string }

func (s *deadLetterFilter) addFlags(flags *flag.FlagSet) {
	flags.StringVar(&s.causeSubstring, "cause", "", "only dead letters whose cause contains `TEXT`")
	flags.StringVar(&s.executionID, "execution", "", "only dead letters of execution `ID`")
	flags.StringVar(&s.handlerName, "handler", "", "with -outbox: only dead letters of handler `NAME`")
}

// filterByCause yields the entries whose error text contains the value of -cause. It also searches the error
// text as the command prints it (escaped and truncated), because the user may have copied the value from
// there.
func (s deadLetterFilter) filterByCause(all iter.Seq2[entry, error]) iter.Seq2[entry, error] {
	text := strings.TrimSuffix(s.causeSubstring, "...")
	return func(yield func(entry, error) bool) {
		for e, err := range all {
			if err == nil && !strings.Contains(e.Error, text) && !strings.Contains(escapeLine(e.Error), text) {
				continue
			}
			if !yield(e, err) {
				return
			}
		}
	}
}

func deadCommand(flags *flag.FlagSet) commandFunc {
	var filter deadLetterFilter
	filter.addFlags(flags)
	limit := addLimitFlag(flags)
	causes := addCausesFlag(flags)
	return func(ctx context.Context, a *app, _ []string) error {
		store, err := a.openBackend(ctx)
		if err != nil {
			return err
		}
		emptyMessage := "no dead letters"
		if filter != (deadLetterFilter{}) {
			emptyMessage = "no dead letter matches"
		}
		letters := store.deadLetters(ctx, filter)
		if *causes {
			return a.printCauseCounts(*limit, emptyMessage, letters, func(e entry) time.Time { return e.BuriedAt })
		}
		return printItems(a, *limit, emptyMessage, letters, func(e entry) { e.print(a) })
	}
}
