package mongostore

import (
	"context"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// A run has two topics for notifications. Its activation watches for the commits of other callers, and callers watch for its outcomes: its
// end and its replies.

func foreignCommitTopic(id string) string { return "commit " + id }

func outcomeTopic(id string) string { return "outcome " + id }

// notifyActivation tells the engine that may be executing a run that another caller has committed it.
func (s *Store) notifyActivation(ctx context.Context, a *commitAttempt) {
	if s.flow.origin.store == nil || a.Base.Stored.Status != runformat.Running || a.Acks.Token != "" {
		return
	}
	topic := foreignCommitTopic(a.ID)
	s.transactions.AfterCommit(ctx, a.ID, a.OldVersion+1, func() { s.notifier.NotifySoleWatcher(topic) })
}

// WatchForeignCommits calls onChange, which must not block, whenever a caller without the lease may have committed the RUNNING run.
func (f flowSupport) WatchForeignCommits(id string, onChange func()) (stop func()) {
	return f.notifier.Watch(foreignCommitTopic(id), onChange)
}

// WatchOutcomes calls onChange, which must not block, whenever NotifyOfOutcome may have been called for the run in any process.
func (f flowSupport) WatchOutcomes(id string, onChange func()) (stop func()) {
	return f.notifier.Watch(outcomeTopic(id), onChange)
}

// NotifyOfOutcome announces that the run has finished or replied.
func (f flowSupport) NotifyOfOutcome(id string) { f.notifier.NotifyWatchers(outcomeTopic(id)) }

// KeepListening is notify.Notifier.KeepListening.
func (f flowSupport) KeepListening() (release func()) { return f.notifier.KeepListening() }

// AreNotificationsPrompt is notify.Notifier.IsPrompt.
func (f flowSupport) AreNotificationsPrompt() bool { return f.notifier.IsPrompt() }

// AfterCommit calls fn, which must not block, once the latest commit of run, which was made with ctx, is visible.
func (f flowSupport) AfterCommit(ctx context.Context, run *Header, fn func()) {
	f.transactions.AfterCommit(ctx, run.ID, run.Version, fn)
}

// ForgetNotifications removes the IDs of runs from the stored notifications, if the database user may change those.
func (f flowSupport) ForgetNotifications(ctx context.Context, ids []string) error {
	for _, batch := range mongox.SplitBatches(ids, estimateIDBytes) {
		err := mongox.Retry(ctx, func(ctx context.Context) error {
			ctx, cancel := f.withOpTimeout(ctx)
			defer cancel()
			return f.notifier.Forget(ctx, batch)
		})
		if err != nil && !mongox.HasCode(err, mongox.CodeUnauthorized) {
			return wrapDriverError("erase the notifications of", batch[0], err)
		}
	}
	return nil
}
