package monitor

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"strconv"
)

// typedSignal is a signal that an operator has entered.
//
// Its deduplication key covers its name, its payload and the form field "key", which numbers the copies of one signal. The form on a run's
// page always sends copy 1, and repeatedSignalPage offers the next. A random key for each page would not do, because a browser that goes
// back loads the page again, and restores only the typed fields.
type typedSignal struct{ run, name, payload string }

const firstSignalCopy = "1"

func (s typedSignal) key(copyNumber string) string {
	var compact bytes.Buffer
	_ = json.Compact(&compact, []byte(s.payload)) // cannot fail: the payload has been validated
	return fmt.Sprintf("monitor %x", sha256.Sum256(fmt.Appendf(nil, "%q %q %q", copyNumber, s.name, compact.Bytes())))
}

func (q *runQueue) hasHadCopy(ctx context.Context, s typedSignal, copyNumber string) (bool, error) {
	return q.queries.HasHadSignal(ctx, s.run, s.name, s.key(copyNumber))
}

// addSentName returns the awaited names, plus the name under which the same form has been sent before. The run may have stopped waiting for
// that name since, and resolveSignalName would then reject or misread an unusual one.
func (q *runQueue) addSentName(ctx context.Context, awaited []string, s typedSignal) ([]string, error) {
	for _, name := range sortedSet([]string{s.name, unescapeFilterValue(s.name)}) {
		wasSent, err := q.hasHadCopy(ctx, typedSignal{s.run, name, s.payload}, firstSignalCopy)
		if err != nil || wasSent {
			return append(awaited, name), err
		}
	}
	return awaited, nil
}

// sendSignalOnce sends one copy of a signal. If the run has had that copy, it returns a *repeatedSignalPage as the error.
func (q *runQueue) sendSignalOnce(ctx context.Context, s typedSignal, copyNumber string, mayRepeat bool) error {
	wasSent, err := q.hasHadCopy(ctx, s, copyNumber)
	if err != nil {
		return err
	}
	// Call Signal for a repeat too, so that the engine decides whether the first copy counts. It then stores nothing.
	if err := q.engine.Signal(ctx, s.run, s.name, json.RawMessage(s.payload), s.key(copyNumber)); err != nil || !wasSent {
		return err
	}
	copies, err := q.countCopies(ctx, s)
	if err != nil {
		return err
	}
	return &repeatedSignalPage{Run: s.run, Name: s.name, Payload: s.payload, Copies: copies, NextCopy: copies + 1, MayRepeat: mayRepeat}
}

// countCopies returns how often the monitor has sent s. The copies have consecutive numbers, so it doubles the number until it finds an
// unsent one, and then bisects.
func (q *runQueue) countCopies(ctx context.Context, s typedSignal) (sent int, _ error) {
	for unsent := 0; unsent != sent+1; {
		n := (sent + unsent) / 2
		if unsent == 0 {
			n = 2*sent + 1
		}
		switch wasSent, err := q.hasHadCopy(ctx, s, strconv.Itoa(n)); {
		case err != nil:
			return 0, err
		case wasSent:
			sent = n
		default:
			unsent = n
		}
	}
	return sent, nil
}

// repeatedSignalPage says that a signal had been sent already, and offers to send it again. It is the response to the form, because the URL
// of a redirect cannot carry the payload.
type repeatedSignalPage struct {
	Run, Name, Payload string
	Copies, NextCopy   int
	MayRepeat          bool
}

func (*repeatedSignalPage) Error() string { return "the signal had been sent already" }

func (p *repeatedSignalPage) toPage() loadedPage {
	return loadedPage{title: "Signal already sent", templateName: "run_signal_repeated", templateData: p}
}

// SignalFormName returns a name for the signal form that changes with the signals that it offers. A browser that goes back restores typed
// text only into a form whose name (Firefox) and first fields (Chromium) are unchanged. Otherwise it would put the payload of a signal that
// the run has read below the preselected name of the next one.
func (p *runPage) SignalFormName() string {
	return fmt.Sprintf("signal-%.8x", sha256.Sum256(fmt.Appendf(nil, "%q", p.SignalNames)))
}
