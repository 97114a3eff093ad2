package monitor

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/glance"
	"github.com/execstore/mongostore/outbox"
)

// most is how far a page counts. The stores are asked for one more, which tells that there are more.
const most = 1000

// executions is what the pages ask a mongostore.Store.
type executions interface {
	Now() time.Time
	MissingIndexes(ctx context.Context) []string
	FirstStats(ctx context.Context, most int) (st mongostore.Stats, whole bool, err error)
	Statuses(ctx context.Context, names, most int) ([]glance.Tally, error)
	Definitions(ctx context.Context, names int) ([]glance.Tally, error)

	List(ctx context.Context, opts mongostore.ListOptions) (*mongostore.Page, error)
	Inspect(ctx context.Context, id string) (*mongostore.Inspection, error)
	Stuck(ctx context.Context, opts mongostore.StuckOptions) (*mongostore.StuckPage, error)
	DeadLetters(ctx context.Context, opts mongostore.DeadLetterOptions) (*mongostore.DeadLetterPage, error)
	Requeue(ctx context.Context, entries ...mongostore.Entry) (int, error)
	Bury(ctx context.Context, e mongostore.Entry, cause error) error
}

// deliveries is what the pages ask an outbox.Store.
type deliveries interface {
	Now() time.Time
	MissingIndexes(ctx context.Context) []string
	Handlers(ctx context.Context, after string, most int) ([]string, error)
	Active(ctx context.Context, handler string, most int) (glance.Active, error)
	Waiting(ctx context.Context, handler, key string, most int) (int, error)
	Dead(ctx context.Context, most int) (of map[string]int, all int, err error)
	Lanes(ctx context.Context, after string, most int) ([]outbox.Delivery, error)
	Head(ctx context.Context, handler, key string) (*outbox.Delivery, error)
	Rows(ctx context.Context, opts outbox.ListOptions) (*outbox.Page, error)
	StuckRows(ctx context.Context, opts outbox.StuckOptions) (*outbox.Page, error)
	Delivery(ctx context.Context, id string) (*outbox.Delivery, error)

	Requeue(ctx context.Context, deliveryIDs ...string) (int, error)
	Bury(ctx context.Context, d *outbox.Delivery, cause error) error
}

func executionsOf(store *mongostore.Store) executions {
	if store == nil {
		return nil
	}
	return glance.Executions(store).(executions)
}

func deliveriesOf(store *outbox.Store) deliveries {
	if store == nil {
		return nil
	}
	return glance.Deliveries(store).(deliveries)
}

// indexed is a store that tells which of its indexes are missing; nil: the check failed.
type indexed interface {
	MissingIndexes(ctx context.Context) []string
}

func (m *monitor) checkExecutions(ctx context.Context) error {
	if m.executions == nil {
		return &problem{Code: http.StatusNotFound, Title: "No executions here", Text: "The program shows the outbox alone: it has given no store of executions to monitor.New."}
	}
	return check(ctx, m.executions, &m.executionsReady, "Store.Setup of package mongostore")
}

func (m *monitor) checkDeliveries(ctx context.Context) error {
	if m.deliveries == nil {
		return &problem{Code: http.StatusNotFound, Title: "No outbox here", Text: "The program shows executions alone: it has set no Options.Outbox."}
	}
	return check(ctx, m.deliveries, &m.deliveriesReady, "Store.Setup of package outbox")
}

// checkAny is for the page that shows of both stores what there is.
func (m *monitor) checkAny(ctx context.Context) error {
	if m.executions == nil && m.deliveries == nil {
		return &problem{Code: http.StatusNotFound, Title: "Nothing to show", Text: "The program has given no store to monitor.New."}
	}
	return nil
}

// check returns a problem as long as indexes are missing, because a page would scan the collection. If the
// server does not answer, the page's own queries report that, and the next page checks again.
func check(ctx context.Context, store indexed, ready *atomic.Bool, setup string) error {
	if ready.Load() {
		return nil
	}
	missing := store.MissingIndexes(ctx)
	if len(missing) > 0 {
		text := fmt.Sprintf("The database has no index %s. Pages would have to read all that is stored, so there are none until the program has called %s.", strings.Join(missing, ", "), setup)
		return &problem{Code: http.StatusServiceUnavailable, Title: "Not set up", Text: text}
	}
	ready.Store(missing != nil)
	return nil
}
