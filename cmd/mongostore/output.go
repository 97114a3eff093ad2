package main

import (
	"bytes"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"iter"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"text/tabwriter"
	"time"
	"unicode/utf16"
	"unicode/utf8"

	"go.mongodb.org/mongo-driver/v2/event"
)

func (a *app) printf(format string, args ...any) { fmt.Fprintf(a.stdout, format, args...) }

// printJSON writes v as one line of JSON, with terminal control characters escaped.
func (a *app) printJSON(v any) error {
	var text bytes.Buffer
	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false)
	if err := encoder.Encode(v); err != nil {
		return err
	}
	_, err := a.stdout.Write(escapeUnprintableJSON(bytes.ToValidUTF8(text.Bytes(), []byte("\uFFFD"))))
	return err
}

// escapeUnprintableJSON escapes the unprintable characters that encoding/json does not escape. The result is
// still valid JSON, because such characters can only occur inside strings.
func escapeUnprintableJSON(text []byte) []byte {
	printable := func(r rune) bool { return r < 0x7f || strconv.IsPrint(r) }
	if bytes.IndexFunc(text, func(r rune) bool { return !printable(r) }) < 0 {
		return text
	}
	out := make([]byte, 0, len(text)+64)
	for len(text) > 0 {
		r, size := utf8.DecodeRune(text)
		switch {
		case printable(r):
			out = utf8.AppendRune(out, r)
		case r > 0xffff:
			high, low := utf16.EncodeRune(r)
			out = fmt.Appendf(out, `\u%04x\u%04x`, high, low)
		default:
			out = fmt.Appendf(out, `\u%04x`, r)
		}
		text = text[size:]
	}
	return out
}

const defaultRowLimit = 50

// printItems prints the items as JSON if -json is set, their IDs if -ids is, and with printText otherwise. If
// there are no items, it logs emptyMessage.
//
// limit is the maximum number of items to print, and 0 means all. A negative limit selects the default:
// defaultRowLimit for text, and all items for JSON and IDs, because a script would not notice missing rows.
func printItems[T any](a *app, limit int, emptyMessage string, items iter.Seq2[T, error], printText func(T)) error {
	if limit < 0 {
		if _, given := a.line.given["limit"]; given {
			a.logf("-limit is negative, so the default applies; use -limit 0 to show all rows")
		}
		limit = defaultRowLimit
		if a.jsonOutput || a.line.isSet("ids") {
			limit = 0
		}
	}
	n := 0
	for item, err := range items {
		if err != nil {
			return err
		}
		n++
		if limit > 0 && n > limit {
			a.logf("output truncated; use -limit 0 to show all rows")
			return nil
		}
		switch {
		case a.line.isSet("ids"):
			err = a.printID(item)
		case a.jsonOutput:
			err = a.printJSON(item)
		default:
			printText(item)
		}
		if err != nil {
			return err
		}
	}
	if n == 0 {
		a.foundNothing = true
		a.logf("%s", emptyMessage)
	}
	return nil
}

// addLimitFlag defines the flags of printItems, -limit and -ids, and returns the value of -limit.
func addLimitFlag(flags *flag.FlagSet) *int {
	flags.Bool("ids", false, "print only the IDs, one per line, for a command that reads them with -")
	return flags.Int("limit", -1, "print at most `N` rows, 0 for all (default 50, or all with -json or -ids)")
}

func (a *app) validateIDsFlag() error {
	for _, other := range []string{"json", "causes"} {
		if a.line.isSet("ids") && a.line.isSet(other) {
			return usageErrorf("-ids cannot be used with -%s", other)
		}
	}
	return nil
}

func (e executionRow) itemID() string       { return e.ID }
func (e pendingOrDeadEntry) itemID() string { return e.ID }

// printID prints the item's whole ID in the form that parseIDLine reads.
func (a *app) printID(item any) error {
	identified, ok := item.(interface{ itemID() string })
	if !ok {
		return usageErrorf("-ids cannot be used here, because the rows have no IDs")
	}
	_, err := fmt.Fprintln(a.stdout, formatIDLine(identified.itemID()))
	return err
}

// tableWriter prints aligned columns, 100 rows at a time. It prints the header only if there is a row.
type tableWriter struct {
	*tabwriter.Writer
	header   []string
	rowCount int
}

func (a *app) newTableWriter(head []string) *tableWriter {
	return &tableWriter{Writer: tabwriter.NewWriter(a.stdout, 0, 0, 2, ' ', 0), header: head}
}

func (t *tableWriter) addRow(cells []string) {
	if t.rowCount == 0 {
		fmt.Fprintln(t, strings.Join(t.header, "\t"))
	}
	fmt.Fprintln(t, strings.Join(cells, "\t"))
	t.rowCount++
	if t.rowCount%100 == 0 {
		_ = t.Flush() // the command ignores write errors in all text output
	}
}

// showProgress displays a counter on stderr until the returned function is called. It displays nothing if stderr is not a terminal.
func (a *app) showProgress(label string, done *atomic.Int64) (end func()) {
	if !a.stderrIsTerminal {
		return func() {}
	}
	stop := make(chan struct{})
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		const clearLine = "\r\x1b[K"
		ticks := time.NewTicker(300 * time.Millisecond)
		defer ticks.Stop()
		for shown := false; ; shown = true {
			select {
			case <-stop:
				if shown {
					fmt.Fprint(a.stderr, clearLine)
				}
				return
			case <-ticks.C:
				fmt.Fprintf(a.stderr, "%s%d %s", clearLine, done.Load(), label)
			}
		}
	}()
	return sync.OnceFunc(func() { close(stop); <-stopped })
}

// deleteCounter counts deleted documents by monitoring the driver's delete commands. The purge subcommand
// shows this count as its progress, because Store.Purge reports only a final total.
type deleteCounter struct {
	collectionName     string // count deletes from this collection only; empty disables counting
	deletedCount       atomic.Int64
	inFlightRequestIDs sync.Map // delete commands that await a reply
}

func (d *deleteCounter) commandMonitor() *event.CommandMonitor {
	return &event.CommandMonitor{
		Started: func(_ context.Context, e *event.CommandStartedEvent) {
			if from, _ := e.Command.Lookup("delete").StringValueOK(); from != "" && from == d.collectionName {
				d.inFlightRequestIDs.Store(e.RequestID, true)
			}
		},
		Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) {
			if _, ours := d.inFlightRequestIDs.LoadAndDelete(e.RequestID); ours {
				n, _ := e.Reply.Lookup("n").AsInt64OK()
				d.deletedCount.Add(n)
			}
		},
	}
}
