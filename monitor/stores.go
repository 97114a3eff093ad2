package monitor

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"

	"github.com/execstore/mongostore/internal/admin"
)

// maxCount is the largest count that a page shows. Queries ask for one more, to detect that it is exceeded.
const maxCount = 1000

func (m *monitor) checkExecutions(ctx context.Context) error {
	if m.executions == nil {
		return &pageError{Code: http.StatusNotFound, Title: "No execution store", Text: "The application passed no execution store to monitor.New."}
	}
	return checkIndexes(ctx, m.executions, &m.executionsReady, "Store.Setup of package mongostore")
}

func (m *monitor) checkDeliveries(ctx context.Context) error {
	if m.deliveries == nil {
		return &pageError{Code: http.StatusNotFound, Title: "No outbox store", Text: "The application did not set Options.Outbox."}
	}
	return checkIndexes(ctx, m.deliveries, &m.deliveriesReady, "Store.Setup of package outbox")
}

// checkAnyStore returns an error page if neither store is configured.
func (m *monitor) checkAnyStore(ctx context.Context) error {
	if m.executions == nil && m.deliveries == nil {
		return &pageError{Code: http.StatusNotFound, Title: "No store configured", Text: "The application passed no store to monitor.New."}
	}
	return nil
}

// checkIndexes returns an error page while indexes are missing, because a page would scan the collection. If
// the server does not respond, the page's own queries report the error, and the next request checks again.
func checkIndexes(ctx context.Context, store admin.Queries, ready *atomic.Bool, setup string) error {
	if ready.Load() {
		return nil
	}
	missing := store.MissingIndexes(ctx)
	if len(missing) > 0 {
		text := fmt.Sprintf("The database has no index %s. To avoid collection scans, the pages are disabled until the application calls %s.", strings.Join(missing, ", "), setup)
		return &pageError{Code: http.StatusServiceUnavailable, Title: "Not set up", Text: text}
	}
	ready.Store(missing != nil)
	return nil
}
