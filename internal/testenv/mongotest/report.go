package mongotest

import (
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"sync"
	"testing"
)

// EnvReport names the file that collects the records for scripts/faultreport, one JSON document per line.
const EnvReport = "MONGOSTORE_TEST_REPORT"

var reportMu sync.Mutex

// Report appends record to the file that EnvReport names, if any.
func Report(tb testing.TB, record any) {
	tb.Helper()
	if file := os.Getenv(EnvReport); file != "" {
		if err := appendJSONLine(file, record); err != nil {
			tb.Errorf("writing the report: %v", err)
		}
	}
}

// ReportProcessKills reports, when the test ends, that it killed client processes during the given number
// of deliveries, and whether it failed.
func ReportProcessKills(tb testing.TB, kills, deliveries int) {
	tb.Cleanup(func() {
		Report(tb, map[string]any{"test": tb.Name(), "process_kills": kills, "deliveries": deliveries, "failed": tb.Failed()})
	})
}

func appendJSONLine(file string, record any) error {
	line, err := json.Marshal(record)
	if err != nil {
		return err
	}
	reportMu.Lock()
	defer reportMu.Unlock()
	f, err := os.OpenFile(filepath.Clean(file), os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	_, err = f.Write(append(line, '\n'))
	return errors.Join(err, f.Close())
}
