package main

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/indexes"
	"github.com/execstore/mongostore/internal/limits"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/rawbson"
	"github.com/execstore/mongostore/internal/runformat"
)

// passOverdueAfter is how long tickets may wait without a pass. The stored time of the latest pass lags by up to 30 s.
const passOverdueAfter = 2 * time.Minute

// findLimits sets x.limits if the selected queue has limits. Only the check "limits" reports an error of that.
func (x *checkup) findLimits(ctx context.Context) {
	if !x.useFlow {
		return
	}
	store, err := x.newExecutionBackend(ctx)
	if err == nil {
		x.limits, err = existingLimits(ctx, store.Store)
	}
	if !mongox.HasCode(err, mongox.CodeUnauthorized) { // the check "rights" reports that
		x.limitsErr = err
	}
}

// checkLimits applies only to a queue that has limits, or runs that wait for one.
func checkLimits(ctx context.Context, x *checkup) error {
	if !x.useFlow || !x.hasExecutionsCollection() {
		return errNotApplicable
	}
	reports, err := []*limits.Report(nil), x.limitsErr
	if x.limits != nil {
		reports, err = x.limits.Reports(ctx)
	}
	if mongox.HasCode(err, mongox.CodeUnauthorized) { // the limits exist, so exit code 0 would imply that they are healthy
		x.addFinding(severityBad, "cannot read the limits of this queue: "+toExitError(err).problem, readRoleAdvice+", or "+grantAdvice)
		return nil
	}
	if err != nil {
		return err
	}
	for _, r := range reports {
		if err := x.checkLimit(ctx, r); err != nil {
			return err
		}
	}
	found, err := x.reportUnstoredLimits(ctx, limitNames(reports))
	if x.limits == nil && !found && err == nil {
		return errNotApplicable
	}
	return err
}

func (x *checkup) checkLimit(ctx context.Context, r *limits.Report) error {
	if r.Err != nil {
		f := x.damagedLimitError(r)
		x.addFinding(severityBad, f.problem, f.suggestedFix)
		return nil
	}
	if r.Declared == nil {
		f, level := undeclaredLimitError(r.Name), severityBad
		if r.Waiting == 0 { // the application may no longer use the limit
			level = severityNote
		}
		x.addFinding(level, f.problem, f.suggestedFix)
		return nil
	}
	if now := x.now(); r.Waiting > 0 && now.Sub(r.WaitingSince) > passOverdueAfter && now.Sub(r.PassedAt) > passOverdueAfter {
		x.addFinding(severityBad, "no engine is serving limit "+shellQuoteID(r.Name)+", for which "+pluralizeTickets(r.Waiting),
			"check that some process calls Engine.Run for this queue with Options.Limits and a PollEvery well below 2 minutes, "+
				"and read its log; see "+x.suggestForLimit("limits", r.Name))
	}
	x.noteStoppedQuota(r.Name, "", r.Use)
	for _, k := range r.Keys {
		if k.Key != "" {
			x.noteStoppedQuota(r.Name, k.Key, k.Use)
		}
	}
	x.noteLongWaits(r)
	idle, err := x.limits.IdleHolders(ctx, r.Name)
	if errors.Is(err, mongostore.ErrNotFound) {
		return nil
	}
	x.reportIdleHolders(r, idle)
	return err
}

func pluralizeTickets(n int) string { return pluralize(n, "run or step waits", "runs or steps wait") }

func (x *checkup) noteStoppedQuota(limit, key string, u limits.Use) {
	if u.Quota.Concurrency >= 0 || u.Waiting == 0 {
		return
	}
	reset := "limits set -reset -yes"
	if key != "" {
		reset += " -key " + shellQuoteID(key)
	}
	x.addFinding(severityNote, nameQuota(limit, key)+" admits nothing, and "+pluralizeTickets(u.Waiting),
		"to return to the declared quota, run "+x.suggest(reset, limit))
}

// longWaitAfter separates a key that may be stuck behind its quota from an ordinary backlog.
const longWaitAfter = 15 * time.Minute

// noteLongWaits names the keys that have waited longest. It leaves stopped quotas to noteStoppedQuota.
func (x *checkup) noteLongWaits(r *limits.Report) {
	keys := slices.DeleteFunc(slices.Clone(r.Keys), func(k limits.KeyUse) bool {
		return k.Waiting == 0 || x.now().Sub(k.WaitingSince) <= longWaitAfter || k.Quota.Concurrency < 0
	})
	if len(keys) == 0 || r.Quota.Concurrency < 0 {
		return
	}
	slices.SortStableFunc(keys, func(a, b limits.KeyUse) int { return a.WaitingSince.Compare(b.WaitingSince) })
	var waits []string
	for _, k := range keys {
		name := "key " + shellQuoteID(k.Key)
		if k.Key == "" {
			name = "work without a key"
		}
		waits = append(waits, name+" for "+x.formatAge(k.WaitingSince))
	}
	x.addFinding(severityNote, "work has been waiting for limit "+shellQuoteID(r.Name)+" for over 15 minutes: "+joinFirst(waits),
		"run "+x.suggestForLimit("limits", r.Name)+" to see the quotas and the runs that hold the slots, then end those runs or raise the quota")
}

// reportIdleHolders has one finding per cause. The slots are a problem only if they fill a quota for which tickets wait.
func (x *checkup) reportIdleHolders(r *limits.Report, idle []limits.IdleHolder) {
	level, effect := severityNote, ""
	if fillAwaitedQuota(r, idle) {
		level, effect = severityBad, ", and idle runs fill a quota for which others wait"
	}
	for _, cause := range []struct {
		adjective, advice, subcommand string
		applies                       func(limits.IdleHolder) bool
	}{
		{"paused", "end the pause with ", "resume", func(h limits.IdleHolder) bool { return h.IsPaused }},
		{"dead-lettered", "fix the cause, then run ", "resume", func(h limits.IdleHolder) bool { return h.IsDead && !h.IsPaused }},
		{"blocked", "deploy a fix, or run ", "terminate", func(h limits.IdleHolder) bool { return !h.IsDead && !h.IsPaused }},
	} {
		var ids, quoted []string
		for _, h := range idle {
			if cause.applies(h) && !slices.Contains(ids, h.Run) {
				ids, quoted = append(ids, h.Run), append(quoted, shellQuoteID(h.Run))
			}
		}
		if len(ids) == 0 {
			continue
		}
		fix := cause.advice + x.suggest(cause.subcommand+" -yes", ids[0])
		if len(ids) > 1 {
			fix += ", and likewise for the others"
		}
		holders := pluralize(len(ids), cause.adjective+" run holds a slot", cause.adjective+" runs hold slots")
		x.addFinding(level, holders+" of limit "+shellQuoteID(r.Name)+" ("+joinFirst(quoted)+")"+effect, fix)
	}
}

func fillAwaitedQuota(r *limits.Report, idle []limits.IdleHolder) bool {
	byKey := map[string]int{}
	for _, h := range idle {
		byKey[h.Key]++
	}
	fill := func(u limits.Use, n int) bool {
		return u.Waiting > 0 && u.Quota.Concurrency > 0 && n >= u.Quota.Concurrency
	}
	return fill(r.Use, len(idle)) || slices.ContainsFunc(r.Keys, func(k limits.KeyUse) bool { return fill(k.Use, byKey[k.Key]) })
}

// reportUnstoredLimits reports runs that were started for a limit which no running engine has declared. Such a run has no due
// entry, so no other check notices it. It reads one index entry per limit.
func (x *checkup) reportUnstoredLimits(ctx context.Context, stored []string) (found bool, _ error) {
	runs, index := x.database.Collection(x.names.executions), indexes.OldestTickets
	switch exists, err := hasIndexWithKeys(ctx, runs, index); {
	case err == nil && !exists && x.limits == nil: // with limits, the check "setup" reports the missing index
		return x.sampleUnstoredLimits(ctx, runs)
	case !exists:
		return false, err
	}
	opts := options.FindOne().SetHint(index.Keys).SetSort(index.Keys).SetProjection(indexes.Ascending("tickets.limit", "tickets.first"))
	for name := ""; ; {
		doc, err := runs.FindOne(ctx, rawbson.Op(index.PartialField, rawbson.Op("$gt", name)), opts).Raw()
		if errors.Is(err, mongo.ErrNoDocuments) {
			return found, nil
		} else if err != nil {
			return found, err
		}
		next, isText := rawbson.LookupNested(doc, "tickets", "limit").StringValueOK()
		if !isText {
			return found, nil
		}
		name = next
		if !slices.Contains(stored, name) && x.reportUnstoredLimit(name, doc) {
			found = true
		}
	}
}

// sampleUnstoredLimits reads only the first WAITING runs, because the tickets have no index if no engine has had limits in Setup.
func (x *checkup) sampleUnstoredLimits(ctx context.Context, runs *mongo.Collection) (found bool, _ error) {
	const sampleSize = 100
	byStatus := indexes.Spec{Keys: indexes.Ascending("status", "_id")}
	if exists, err := hasIndexWithKeys(ctx, runs, byStatus); !exists {
		return false, err
	}
	opts := options.Find().SetHint(byStatus.Keys).SetLimit(sampleSize).SetProjection(indexes.Ascending("tickets.limit", "tickets.first"))
	cursor, err := runs.Find(ctx, rawbson.Op("status", runformat.Waiting), opts)
	if err != nil {
		return false, err
	}
	var docs []bson.Raw
	if err := cursor.All(ctx, &docs); err != nil {
		return false, err
	}
	var reported []string
	for _, doc := range docs {
		name, isText := rawbson.LookupNested(doc, "tickets", "limit").StringValueOK()
		if isText && !slices.Contains(reported, name) && x.reportUnstoredLimit(name, doc) {
			reported = append(reported, name)
		}
	}
	return len(reported) > 0, nil
}

// reportUnstoredLimit reports nothing if the run's ticket is so young that an engine may be about to store the limit.
func (x *checkup) reportUnstoredLimit(name string, run bson.Raw) (hasReported bool) {
	first, _ := rawbson.LookupNested(run, "tickets", "first").StringValueOK()
	if x.now().Sub(limits.IssuedAt(first)) <= passOverdueAfter {
		return false
	}
	x.addFinding(severityBad, "runs wait for limit "+shellQuoteID(name)+", which no engine has stored",
		"check that some process calls Engine.Run for this queue, with this limit in Options.Limits")
	return true
}
