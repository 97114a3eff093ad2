package store_test

import (
	"encoding/json"
	"errors"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
)

// These tests belong to the topic GoTypes. The module tests/values sends many more values, on every path.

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

var wholeValueTests = tests{
	"ValueThatWouldLoseDataIsRejectedWithItsPathAndARemedy": func(t *testing.T, b *bundle) {
		type line struct {
			SKU   string
			cents int
		}
		lines := map[string][]line{"lines": {{"a", 4200}}}
		_, err := b.store.Commit(t.Context(), newOrder("o-1"), emit(lines))
		requireInvalid(t, err, "Changes.Emits[0].Event.lines[0].cents")
		require.ErrorContains(t, err, "export the field")
		_, err = b.store.Commit(t.Context(), newOrder("o-1"), mongostore.Changes{Spawns: []mongostore.Spawn{{ChildID: "c", Input: lines}}})
		requireInvalid(t, err, "Changes.Spawns[0].Input.lines[0]")
		require.ErrorContains(t, err, "cents")
		require.Zero(t, b.count(t))
	},

	"StoredHalfOfASurrogatePairLoadsButIsNotWrittenAgain": func(t *testing.T, b *bundle) {
		const half = `"\ud800"`
		b.storeSnapshot(t, "o-1", `"raw":`+half+`,"unknown":`+half)
		var o struct {
			mongostore.Header
			Raw json.RawMessage `json:"raw"`
		}
		require.NoError(t, b.store.Load(t.Context(), "o-1", &o))
		require.Equal(t, half, string(o.Raw))
		_, err := b.store.Commit(t.Context(), &o, mongostore.Changes{})
		requireInvalid(t, err, "Execution")
		o.Raw = nil
		b.commit(t, &o, mongostore.Changes{})
		require.Contains(t, b.snapshot(t, "o-1"), `"unknown":`+half)
	},

	"BigNumbersKeepTheirTypeWhenAnotherTypeCommits": func(t *testing.T, b *bundle) {
		type newer struct {
			mongostore.Header
			Numbers []any `json:"numbers"`
		}
		var older struct {
			mongostore.Header
			First int64 `json:"first"`
		}
		numbers := []any{1e18, int64(1790000000000000200), int64(1790000000000000123), 2e18}
		b.commit(t, &newer{mongostore.Header{ID: "o-1"}, numbers}, mongostore.Changes{})
		require.NoError(t, b.store.Load(t.Context(), "o-1", &older))
		older.First = 3e18
		b.commit(t, &older, mongostore.Changes{})
		var loaded newer
		require.NoError(t, b.store.Load(t.Context(), "o-1", &loaded))
		require.Equal(t, numbers, loaded.Numbers)
	},

	"ChildGetsTheSameTimeAsItsParentSent": func(t *testing.T, b *bundle) {
		type input struct{ Due time.Time }
		midnight := time.Date(2027, time.March, 1, 0, 0, 0, 1000, time.FixedZone("", 3600))
		b.create(t, "o-1", mongostore.Changes{Spawns: []mongostore.Spawn{{ChildID: "c", Input: input{midnight}}}})
		var got input
		require.NoError(t, b.spawns(t, 0)[0].Decode(&got))
		require.Equal(t, "2027-03-01T00:00:00.000001+01:00", got.Due.Format(time.RFC3339Nano))
	},

	"RenamedFieldFailsAnEventButNotALoad": func(t *testing.T, b *bundle) {
		type renamed struct {
			mongostore.Header
			Cents int
		}
		b.create(t, "o-1", emit(struct{ Amount int }{4200}))
		require.NoError(t, b.store.Load(t.Context(), "o-1", new(renamed)))
		err := b.outbox(t, 0)[0].Decode(new(struct{ Cents int }))
		requireDamaged(t, err, "o-1", "outbox.event")
		require.ErrorContains(t, err, `has ["Amount"]`)
		require.ErrorContains(t, err, `lacks ["Cents"]`)
	},

	"LosslessInputsAreStored": func(t *testing.T, b *bundle) {
		type input struct {
			hooks
			Unset handle
			Exact json.Number
			Inf   json.Number
		}
		in := input{hooks: hooks{OnDone: func() {}}, Exact: "0.1000000000000000055511151231257827021181583404541015625", Inf: "+Inf"}
		for name, v := range map[string]any{
			"hooks": struct{ hooks }{in.hooks}, "unset": d("v", in.Unset), "exact": d("v", in.Exact), "inf": d("v", in.Inf),
		} {
			t.Run(name, func(t *testing.T) { b.create(t, name, mongostore.Changes{Trace: v}) })
		}
		b.create(t, "o-1", mongostore.Changes{Spawns: []mongostore.Spawn{{ChildID: "c", Input: in}}})
		require.Equal(t, encoded(t, d("unset", d(), "exact", 0.1, "inf", math.Inf(1))), b.spawns(t, 0)[0].Input)
	},
}
