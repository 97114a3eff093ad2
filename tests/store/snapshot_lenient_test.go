package store_test

import (
	"encoding/json"
	"errors"
	"log/slog"
	"math"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// These tests belong to the topic GoTypes: without Config.StrictJSON, Commit accepts whatever it can store unaltered.

func strictJSON(c *mongostore.Config) { c.StrictJSON = true }

// loggingStore returns a store on the same database, and its log.
func (b *bundle) loggingStore(t *testing.T) (*mongostore.Store, *mongotest.LogBuffer) {
	t.Helper()
	log := &mongotest.LogBuffer{}
	return b.newStore(t, func(c *mongostore.Config) { c.Logger = slog.New(slog.NewTextHandler(log, nil)) }), log
}

// handle has no exported field, and no text until it is set.
type handle struct{ name *string }

func (h handle) MarshalText() ([]byte, error) {
	if h.name == nil {
		return nil, errors.New("not set")
	}
	return []byte(*h.name), nil
}

// hooks is embedded in an input, and holds no data.
type hooks struct {
	OnDone func()
	Done   chan struct{}
}

var lenientTests = tests{
	"ValuesOnlyAnotherTypeCanDecodeAreStoredWithAWarning": func(t *testing.T, b *bundle) {
		store, log := b.loggingStore(t)
		b.storeSnapshot(t, "o-1", `"credit":500`)
		var w drawing
		require.NoError(t, store.Load(t.Context(), "o-1", &w))
		for side := range 20 {
			w.Shape, w.Price = square{side}, &cents{5}
			_, err := store.Commit(t.Context(), &w, mongostore.Changes{})
			require.NoError(t, err)
		}
		var r struct {
			mongostore.Header
			Shape  square
			Price  string
			Credit int
		}
		require.NoError(t, store.Load(t.Context(), "o-1", &r))
		require.Equal(t, []any{square{19}, "5 ct", 500}, []any{r.Shape, r.Price, r.Credit})
		require.Contains(t, log.String(), "execution=o-1 field=Execution.shape")
		require.Less(t, strings.Count(log.String(), "\n"), 20, "the warning is rate-limited")
	},

	"LoneSurrogateIsStoredWithAWarning": func(t *testing.T, b *bundle) {
		const half = `"\ud800"`
		store, log := b.loggingStore(t)
		b.storeSnapshot(t, "o-1", `"raw":`+half)
		var o struct {
			mongostore.Header
			Raw  json.RawMessage `json:"raw"`
			Text string          `json:"text"`
		}
		require.NoError(t, store.Load(t.Context(), "o-1", &o))
		_, err := store.Commit(t.Context(), &o, emit(o.Raw, []any{o.Raw}))
		require.NoError(t, err)
		require.Contains(t, b.snapshot(t, "o-1"), `"raw":`+half)
		events := b.outbox(t, 0)
		require.Equal(t, half+" ["+half+"]", string(events[0].Event)+" "+string(events[1].Event))
		require.Contains(t, log.String(), "half of a surrogate pair")

		o.Text = "a\xffb"
		_, err = store.Commit(t.Context(), &o, mongostore.Changes{})
		requireInvalid(t, err, "Execution")
		_, err = store.Commit(t.Context(), newOrder("o-2"), emit(o.Text))
		requireInvalid(t, err, "Changes.Emits[0].Event")
	},

	"LosslessInputsAreStored": func(t *testing.T, b *bundle) {
		type input struct {
			hooks
			Unset handle
			Exact json.Number
			Inf   json.Number
		}
		in := input{hooks: hooks{OnDone: func() {}}, Exact: "0.1000000000000000055511151231257827021181583404541015625", Inf: "+Inf"}
		for name, v := range map[string]any{"hooks": struct{ hooks }{in.hooks}, "unset": d("v", in.Unset), "exact": d("v", in.Exact), "inf": d("v", in.Inf)} {
			t.Run(name, func(t *testing.T) { b.create(t, name, mongostore.Changes{Trace: v}) })
		}
		b.create(t, "o-1", mongostore.Changes{Spawns: []mongostore.Spawn{{ChildID: "c", Input: in}}})
		require.Equal(t, encoded(t, d("unset", d(), "exact", 0.1, "inf", math.Inf(1))), b.spawns(t, 0)[0].Input)
	},
}
