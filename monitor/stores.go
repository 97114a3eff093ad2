package monitor

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"

	"github.com/execstore/mongostore/internal/admin"
)

// most is how far a page counts. The stores are asked for one more, which tells that there are more.
const most = 1000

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
func check(ctx context.Context, store admin.Queries, ready *atomic.Bool, setup string) error {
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
