package flow

import (
	"context"
	"errors"
	"fmt"

	"github.com/execstore/mongostore"
)

// Just after an election, Load can show a run as absent, finished or in an earlier generation, although the run is in progress. An engine
// that believed such a read would drop a child's result, skip a cancellation, or cancel the children of a parent that continues.

// errOtherState ends an update of a run that has finished, or is not the expected run.
var errOtherState = fmt.Errorf("%w: it has ended or was replaced", errUnchanged)

// confirmIfEnded calls act, which loads or updates run id. If act returns ErrNotFound or errOtherState, a current read brings the primary's
// commit point up to date, and act is called once more.
func (q *queue) confirmIfEnded(ctx context.Context, id string, act func() error) error {
	err := act()
	if !errors.Is(err, mongostore.ErrNotFound) && !errors.Is(err, errOtherState) {
		return err
	}
	if err := q.leases.LoadCurrent(ctx, id, new(run)); err != nil {
		return err
	}
	return act()
}
