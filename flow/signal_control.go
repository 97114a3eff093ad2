package flow

import (
	"cmp"
	"context"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

func (e engineControl) ReadUnread(ctx context.Context, id string) (runquery.SignalGroups, error) {
	r, _, err := e.inspect(ctx, id)
	if err != nil {
		return nil, err
	}
	unread, err := e.unreadSignals(ctx, r)
	return runquery.GroupSignals(&r.State, unread), err
}

// Discard compares the token in each attempt to commit, so that it cannot drop a signal that arrives after the comparison.
func (e engineControl) Discard(ctx context.Context, id, name, token string) (foundAny bool, _ error) {
	ctx, err := validateIDAndContext(ctx, id)
	err = cmp.Or(err, validateName("name", name))
	if err != nil {
		return false, err
	}
	err = e.update(ctx, id, func(r *run, ch *mongostore.Changes) error {
		if runformat.IsFinished(r.Status) {
			return r.finishedError()
		}
		unread, err := e.unreadSignals(ctx, r)
		if err != nil {
			return err
		}
		group := runquery.GroupSignals(&r.State, unread).Find(name)
		foundAny = group.Count > 0
		switch {
		case !foundAny:
			return errUnchanged
		case token != "" && token != group.Token:
			return runquery.Refusal("the unread signals have changed since the preview")
		}
		r.discardSignals(unread, name)
		r.forceWake(ch)
		return nil
	})
	return foundAny, ignoreErrUnchanged(err)
}
