package runquery

import (
	"context"
	"fmt"
	"slices"

	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/hook"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// SignalGroup describes the unread signals of a run that share a name.
type SignalGroup struct {
	Name  string
	Count int
	// Unreadable counts the signals that a wait could not read. If there are any, Signals.Discard drops only those.
	Unreadable int
	Token      string // changes with the signals that Signals.Discard would drop
}

// SignalGroups holds one group for each name, in the order of each group's oldest signal. It omits the requests of flow.Engine.Ask, which
// cannot be discarded.
type SignalGroups []SignalGroup

// GroupSignals groups the given unread signals of a run by name.
func GroupSignals(run *runformat.State, unread []runformat.Signal) (groups SignalGroups) {
	indexByName := map[string]int{}
	for _, s := range unread {
		if run.IsRequest(s) {
			continue
		}
		if _, isKnown := indexByName[s.Name]; !isKnown {
			indexByName[s.Name] = len(groups)
			groups = append(groups, SignalGroup{Name: s.Name})
		}
		group := &groups[indexByName[s.Name]]
		group.Count++
		if s.Error != "" {
			group.Unreadable++
		}
		group.Token = fmt.Sprint(run.Generation.Hex(), "-", s.Number, "-", group.Unreadable) // a new run with the same ID can reuse s.Number
	}
	return groups
}

// Find returns the group with the given name. Its Count is 0 if there is none.
func (groups SignalGroups) Find(name string) SignalGroup {
	if i := slices.IndexFunc(groups, func(g SignalGroup) bool { return g.Name == name }); i >= 0 {
		return groups[i]
	}
	return SignalGroup{}
}

// Signals lets the mongostore CLI and the web monitor preview flow.Engine.DiscardSignals and SupplySignal.
type Signals interface {
	// ReadUnread returns a run's unread signals. It omits the signals that the run has read since its last commit, although the run's
	// snapshot still lists them.
	ReadUnread(ctx context.Context, id string) (SignalGroups, error)
	// Discard is like flow.Engine.DiscardSignals, and reports whether the run had such a signal. It returns a Refusal if token is neither
	// empty nor the current SignalGroup.Token.
	Discard(ctx context.Context, id, name, token string) (foundAny bool, _ error)
	// Supply is like flow.Engine.SupplySignal. It returns a Refusal if token is neither empty nor the current Supply.Token.
	Supply(ctx context.Context, id, name string, payload any, key, token string) error
}

// SignalsOf returns the Signals of a *flow.Engine, as ControlOf returns its Control.
func SignalsOf(engine any) Signals { return hook.EngineControl(engine).(Signals) }

// HasHadSignal reports whether the run has had a signal with the given name and key. In an older run, a key may be stored without a
// runformat.SignalEventID, and then matches under any name. HasHadSignal joins an open transaction in ctx.
func (q *Queue) HasHadSignal(ctx context.Context, id, name, key string) (bool, error) {
	withName := runformat.SignalEventID(name, key)
	prefix := runformat.SignalKeyPrefix(key)
	found, err := q.storeInternals.HasProcessedInRanges(ctx, id,
		document.EventIDRange{First: withName, Last: withName},
		document.EventIDRange{First: key, Last: key},
		document.EventIDRange{First: prefix, Last: prefix + "~"})
	if err != nil {
		return false, err
	}
	hasName := found[0]
	hasKeyWithoutName := found[1] && !found[2]
	return hasName || hasKeyWithoutName, nil
}
