package monitor

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"

	"github.com/execstore/mongostore/internal/admin"
)

// maxDisplayedCount is the largest count that a page shows. Queries count up to maxDisplayedCount+1, so that
// a larger total can be shown as "1,000+".
const maxDisplayedCount = 1000

func (m *monitor) requireExecutionStoreReady(ctx context.Context) error {
	if m.executionStore == nil {
		return &pageError{Code: http.StatusNotFound, Title: "No execution store", Text: "The application passed no execution store to monitor.New."}
	}
	return requireIndexesExist(ctx, m.executionStore, &m.executionIndexesExist, "Store.Setup of package mongostore")
}

func (m *monitor) requireOutboxStoreReady(ctx context.Context) error {
	if m.outboxStore == nil {
		return &pageError{Code: http.StatusNotFound, Title: "No outbox store", Text: "The application did not set Options.Outbox."}
	}
	return requireIndexesExist(ctx, m.outboxStore, &m.outboxIndexesExist, "Store.Setup of package outbox")
}

func (m *monitor) requireAnyStoreConfigured(ctx context.Context) error {
	if m.executionStore == nil && m.outboxStore == nil {
		return &pageError{Code: http.StatusNotFound, Title: "No store configured", Text: "The application passed no store to monitor.New."}
	}
	return nil
}

// requireIndexesExist returns an error page if the store lacks indexes, because queries would then scan whole
// collections. After a successful check it sets indexesExist and does not check again. If the server does not
// respond, it returns nil and leaves the page's own queries to report the outage.
func requireIndexesExist(ctx context.Context, store admin.Queries, indexesExist *atomic.Bool, setupFuncName string) error {
	if indexesExist.Load() {
		return nil
	}
	missing := store.MissingIndexes(ctx)
	if len(missing) > 0 {
		text := fmt.Sprintf("The database has no index %s. To avoid collection scans, the pages are disabled until the application calls %s.", strings.Join(missing, ", "), setupFuncName)
		return &pageError{Code: http.StatusServiceUnavailable, Title: "Not set up", Text: text}
	}
	indexesExist.Store(missing != nil)
	return nil
}
