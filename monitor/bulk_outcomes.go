package monitor

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync/atomic"

	"github.com/execstore/mongostore"
)

// runOutcome is the result of an action on one of many runs. Add new constants just before runOutcomeCount, and never reorder them. A URL
// lists the count of each outcome by its position (see summary), so a URL from before a deploy would otherwise report wrong outcomes.
type runOutcome int

const (
	runNotAttempted runOutcome = iota
	runResumed
	runResumedButPaused
	runCancelled
	runCancelledByParent
	runAlreadyCancelled
	runAlreadyFinished
	runHasNothingFailed
	runNotResumable
	runIsGone
	runIsSchedule
	runActionFailed
	runResumedByParent
	runIsDeadLettered
	runRetried
	runWaitsForSlot
	runBegunAgain
	runNotRedone
	runOutcomeCount
)

var runOutcomeTexts = [runOutcomeCount]struct{ one, many string }{
	runNotAttempted:      {"run is unchanged because the action stopped early", "runs are unchanged because the action stopped early"},
	runResumed:           {"run was resumed", "runs were resumed"},
	runRetried:           {"run is due again", "runs are due again"},
	runResumedButPaused:  {"run is paused, and retries when its pause ends", "runs are paused, and retry when their pauses end"},
	runCancelled:         {"run was asked to cancel", "runs were asked to cancel"},
	runCancelledByParent: {"child was asked to cancel with its parent", "children were asked to cancel with their parents"},
	runAlreadyCancelled:  {"run had already been asked to cancel", "runs had already been asked to cancel"},
	runAlreadyFinished:   {"run had already finished", "runs had already finished"},
	runHasNothingFailed:  {"run had no failed work left", "runs had no failed work left"},
	runNotResumable:      {"run could not be resumed", "runs could not be resumed"},
	runIsGone:            {"run had been deleted or replaced", "runs had been deleted or replaced"},
	runResumedByParent:   {"child was continuing with its parent", "children were continuing with their parents"},
	runIsDeadLettered:    {"run is dead-lettered, and must be resumed instead", "runs are dead-lettered, and must be resumed instead"},
	runWaitsForSlot:      {"run retries as soon as it gets a slot", "runs retry as soon as they get slots"},
	runBegunAgain:        {"run has begun again", "runs have begun again"},
	runNotRedone:         {"run was skipped, for the reason below", "runs were skipped, for the reasons below"},
	runIsSchedule:        {"schedule was left unchanged", "schedules were left unchanged"},
	runActionFailed:      {"run had an error, and may or may not have changed", "runs had an error, and may or may not have changed"},
}

// runResult is the outcome of an action for one run. Err is set for runNotResumable, runNotRedone and runActionFailed.
type runResult struct {
	ID      string
	Outcome runOutcome
	Err     error
}

type runOutcomeCounts [runOutcomeCount]int

func countOutcomes(results []runResult) (c runOutcomeCounts) {
	for _, r := range results {
		c[r.Outcome]++
	}
	return c
}

func (c runOutcomeCounts) hasChanges() bool {
	return c[runResumed]+c[runRetried]+c[runResumedButPaused]+c[runCancelled]+c[runBegunAgain] > 0
}

// Sentences describes each outcome that occurred, with runNotAttempted last.
func (c runOutcomeCounts) Sentences() (all []string) {
	for i := range c {
		outcome := (i + 1) % len(c)
		n := c[outcome]
		text := runOutcomeTexts[outcome]
		if n > 0 {
			all = append(all, pluralize(n, text.one, text.many)+".")
		}
	}
	return all
}

const outcomesSummaryPrefix = "runs "

// summary encodes the counts for the query parameter "done", such as "runs 0 3 0 ...". outcomesNotice decodes them.
func (c runOutcomeCounts) summary() string {
	return outcomesSummaryPrefix + strings.Trim(fmt.Sprint(c), "[]")
}

// outcomesNotice returns the notice for done, a result of summary. The notice is empty if done is malformed.
func outcomesNotice(done string) notice {
	var c runOutcomeCounts
	fields := strings.Fields(strings.TrimPrefix(done, outcomesSummaryPrefix))
	for i, field := range fields {
		n, err := strconv.Atoi(field)
		if err != nil || n < 0 || i >= len(c) {
			return notice{}
		}
		c[i] = n
	}
	text := strings.Join(c.Sentences(), " ")
	if text != "" && !c.hasChanges() {
		text = "Nothing was changed. " + text
	}
	return notice{text, c.hasChanges()}
}

// runBatch applies an action to many runs. It stops after a few errors, because during an outage each run would wait for a timeout.
type runBatch struct{ errorCount atomic.Int32 }

const maxRunBatchErrors = 8

// apply calls act concurrently for each index of results, and stores the outcome and the error there. Once the batch has had too many
// errors, the remaining results stay runNotAttempted.
func (b *runBatch) apply(results []runResult, act func(i int) (runOutcome, error)) {
	errs := callConcurrently(len(results), func(i int) (err error) {
		if b.errorCount.Load() >= maxRunBatchErrors {
			return nil
		}
		results[i].Outcome = runActionFailed // remains the outcome if act panics
		results[i].Outcome, err = act(i)
		if results[i].Outcome == runActionFailed && !errors.Is(err, mongostore.ErrDamaged) {
			b.errorCount.Add(1)
		}
		return err
	})
	for i, err := range errs {
		results[i].Err = err
	}
}

// firstActionError returns the first error that leaves a run's state unknown, or nil.
func firstActionError(results []runResult) error {
	for _, r := range results {
		if r.Outcome == runActionFailed {
			return fmt.Errorf("run %q: %w", r.ID, r.Err)
		}
	}
	return nil
}
