package store_test

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseLossless tests that a commit preserves the parts of the snapshot that the program did not change.
func exerciseLossless(t *testing.T, h *harness) {
	run(t, h.withoutIndexes, losslessTests)
	run(t, h.withoutIndexes, migrationTests)
	run(t, h.withoutIndexes, olderReleaseTests)
	run(t, h.withoutIndexes, erasureTests)
}

// claim is the type in a newer release of a program; oldClaim is the type in the previous release.
type claim struct {
	mongostore.Header
	Amount  int               `json:"amount"`
	Limit   int64             `json:"limit,omitempty"`
	Insured person            `json:"insured"`
	Notes   []string          `json:"notes,omitempty"`
	Labels  map[string]string `json:"labels,omitempty"`
}

type person struct {
	Name string `json:"name"`
	City string `json:"city,omitempty"`
	Zip  string `json:"zip,omitempty"`
}

type oldClaim struct {
	mongostore.Header
	Amount  int `json:"amount"`
	Insured struct {
		Name string `json:"name"`
		City string `json:"city,omitempty"`
	} `json:"insured"`
}

// payment is another type that a program uses for the same execution.
type payment struct {
	mongostore.Header
	Paid int `json:"paid,omitempty"`
}

func newClaim(id string) *claim {
	return &claim{
		Header: mongostore.Header{ID: id, DefinitionID: "claims", Status: "NEW"},
		Amount: 5, Limit: 616581622363398142, Insured: person{"Ada", "Rome", "00184"}, Notes: []string{"n"}, Labels: map[string]string{"a": "b"},
	}
}

// snapshot returns an execution's stored JSON snapshot.
func (b *bundle) snapshot(t *testing.T, id string) string {
	t.Helper()
	return b.doc(t, id).Lookup("data").StringValue()
}

// requireClaim checks that the stored claim equals want, ignoring the Header.
func (b *bundle) requireClaim(t *testing.T, want *claim) {
	t.Helper()
	var got claim
	require.NoError(t, b.store.Load(t.Context(), want.ID, &got))
	got.Header, want.Header = mongostore.Header{ID: want.ID}, mongostore.Header{ID: want.ID}
	require.Equal(t, want, &got)
}

var losslessTests = tests{
	"OlderTypePreservesNewerFields": func(t *testing.T, b *bundle) {
		c := newClaim("c-1")
		b.commit(t, c, mongostore.Changes{})
		var old oldClaim
		require.NoError(t, b.store.Load(t.Context(), "c-1", &old))
		old.Status, old.Amount, old.Insured.City = "PAID", 6, "Bari"
		b.commit(t, &old, mongostore.Changes{})
		c.Amount, c.Insured.City = 6, "Bari"
		b.requireClaim(t, c)
	},

	"SeveralCommitsWithoutALoad": func(t *testing.T, b *bundle) {
		c := newClaim("c-1")
		b.commit(t, c, mongostore.Changes{})
		var old oldClaim
		require.NoError(t, b.store.Load(t.Context(), "c-1", &old))
		for range 5 {
			old.Amount++
			b.commit(t, &old, mongostore.Changes{})
			c.Amount++
			b.requireClaim(t, c)
		}
		copied := old
		copied.Amount = 1
		b.commit(t, &copied, mongostore.Changes{})
		c.Amount = 1
		b.requireClaim(t, c)
	},

	"UpdateThroughAnotherType": func(t *testing.T, b *bundle) {
		c := newClaim("c-1")
		b.commit(t, c, mongostore.Changes{})
		var p payment
		runs := 0
		_, err := b.store.Update(t.Context(), "c-1", &p, mongostore.UpdateOptions{}, func(*mongostore.Changes) error {
			if runs++; runs == 1 { // cause a conflict: the retry must preserve this change too
				c.Amount = 77
				b.commit(t, c, mongostore.Changes{})
			}
			p.Paid = 3
			return nil
		})
		require.NoError(t, err)
		require.Equal(t, 2, runs)
		b.requireClaim(t, c)
		require.Contains(t, b.snapshot(t, "c-1"), `"paid":3`)
	},

	"HeaderMovedToAnotherTypePreservesFields": func(t *testing.T, b *bundle) {
		c := newClaim("c-1")
		b.commit(t, c, mongostore.Changes{})
		b.commit(t, &payment{Header: c.Header, Paid: 1}, mongostore.Changes{})
		b.requireClaim(t, c)
	},

	"SnapshotAtVersionZeroIsPreserved": func(t *testing.T, b *bundle) {
		b.insert(t, d("_id", "c-1", "version", 0, "data", `{"id":"c-1","status":"NEW","version":0,"amount":5,"limit":616581622363398142,"insured":{"name":"Ada","zip":"00184"}}`))
		var old oldClaim
		require.NoError(t, b.store.Load(t.Context(), "c-1", &old))
		old.Amount = 6
		b.commit(t, &old, mongostore.Changes{})
		b.requireClaim(t, &claim{Header: old.Header, Amount: 6, Limit: 616581622363398142, Insured: person{Name: "Ada", Zip: "00184"}})
	},

	"EveryKindOfCommitPreservesFields": func(t *testing.T, b *bundle) {
		e := b.createParent(t, "p-1", "c-1")
		require.NoError(t, b.store.AckSpawn(t.Context(), e))
		c := newClaim("c-1")
		_, err := b.store.CreateChild(t.Context(), e, c, emit("x"))
		require.NoError(t, err)
		for name, commit := range map[string]func(old *oldClaim){
			"by a handler": func(old *oldClaim) {
				lease := b.claimOnly(t)
				require.NoError(t, b.store.Load(t.Context(), "c-1", old))
				old.Amount++
				b.commit(t, old, mongostore.Changes{Emits: emit("y").Emits, Acks: []mongostore.Entry{lease.Outbox[0]}})
				require.NoError(t, b.store.Release(t.Context(), lease))
			},
			"for an event": func(old *oldClaim) {
				_, err := b.store.LoadForEvent(t.Context(), "c-1", "ev-1", old)
				require.NoError(t, err)
				old.Amount++
				b.commit(t, old, mongostore.Changes{Processed: "ev-1", Trace: d("n", 1)})
			},
			"by Update, into a reused value": func(old *oldClaim) {
				b.create(t, "other")
				require.NoError(t, b.store.Load(t.Context(), "other", old))
				_, err := b.store.Update(t.Context(), "c-1", old, mongostore.UpdateOptions{EventID: "ev-2"}, func(*mongostore.Changes) error {
					old.Amount++
					return nil
				})
				require.NoError(t, err)
			},
		} {
			commit(&oldClaim{})
			c.Amount++
			t.Log(name)
			b.requireClaim(t, c)
		}
		res, err := b.store.CreateChild(t.Context(), e, &oldClaim{}, mongostore.Changes{})
		require.NoError(t, err)
		require.True(t, res.Deduplicated)
		b.requireClaim(t, c)
	},

	"NumbersBeyondFloat64PrecisionArePreserved": func(t *testing.T, b *bundle) {
		type bag struct {
			mongostore.Header
			State map[string]any `json:"state"`
		}
		state := map[string]any{"big": int64(616581622363398142), "in": map[string]any{"id": json.Number("18446744073709551617.0")}, "list": []any{int64(616581622363398142)}}
		b.commit(t, &bag{Header: newOrder("o-1").Header, State: state}, mongostore.Changes{})
		for range 2 {
			var loaded bag
			require.NoError(t, b.store.Load(t.Context(), "o-1", &loaded))
			loaded.State["touched"] = loaded.Version
			b.commit(t, &loaded, mongostore.Changes{})
			require.Contains(t, b.snapshot(t, "o-1"), `{"big":616581622363398142,"in":{"id":18446744073709551617.0},"list":[616581622363398142],"touched"`)
		}
	},

	"ClearedFieldsAreRemoved": func(t *testing.T, b *bundle) {
		c := newClaim("c-1")
		c.Labels["z"] = "y"
		b.commit(t, c, mongostore.Changes{})
		var loaded claim
		require.NoError(t, b.store.Load(t.Context(), "c-1", &loaded))
		loaded.Limit, loaded.Notes, loaded.Insured.Zip = 0, nil, ""
		delete(loaded.Labels, "a")
		b.commit(t, &loaded, mongostore.Changes{})
		b.requireClaim(t, &claim{Header: loaded.Header, Amount: 5, Insured: person{Name: "Ada", City: "Rome"}, Labels: map[string]string{"z": "y"}})

		type without struct { // a nil RawMessage with omitempty removes the field
			mongostore.Header
			Old json.RawMessage `json:"insured,omitempty"`
		}
		var last without
		require.NoError(t, b.store.Load(t.Context(), "c-1", &last))
		last.Old = nil
		b.commit(t, &last, mongostore.Changes{})
		require.NotContains(t, b.snapshot(t, "c-1"), "insured")
	},

	"ValueThatWasNotLoadedPreservesFields": func(t *testing.T, b *bundle) {
		c := newClaim("c-1")
		b.commit(t, c, mongostore.Changes{})
		var old oldClaim
		require.NoError(t, json.Unmarshal([]byte(b.snapshot(t, "c-1")), &old))
		old.Amount = 6
		b.commit(t, &old, mongostore.Changes{})
		c.Amount = 6
		b.requireClaim(t, c)

		by := mongostore.Header{ID: "c-1", DefinitionID: "claims", Status: "PAID", Version: 2}
		b.commit(t, &payment{Header: by}, mongostore.Changes{})
		b.requireClaim(t, c)
		_, err := b.store.Commit(t.Context(), &payment{Header: by}, mongostore.Changes{})
		requireConflict(t, err, mongostore.ConflictError{ExecutionID: "c-1", Expected: 2, Actual: 3})
	},

	"SizeLimitAppliesToTheMergedSnapshot": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "writes megabytes")
		c := newClaim("c-1")
		c.Notes = []string{strings.Repeat("x", 9<<20)}
		b.commit(t, c, mongostore.Changes{})
		type chatty struct {
			mongostore.Header
			More string `json:"more"`
		}
		var more chatty
		require.NoError(t, b.store.Load(t.Context(), "c-1", &more))
		more.More = strings.Repeat("y", 9<<20)
		_, err := b.store.Commit(t.Context(), &more, mongostore.Changes{})
		require.ErrorIs(t, err, mongostore.ErrTooLarge)
		b.requireClaim(t, c)
	},
}

var losslessInTransaction = tests{
	"PreservesUnknownFields": func(t *testing.T, b *bundle) {
		c := newClaim("c-1")
		b.commit(t, c, mongostore.Changes{})
		tx := b.begin(t)
		var old oldClaim
		require.NoError(t, b.store.Load(tx, "c-1", &old))
		for range 2 {
			old.Amount++
			_, err := b.store.Commit(tx, &old, mongostore.Changes{})
			require.NoError(t, err)
		}
		_, err := b.store.Commit(tx, &payment{Header: mongostore.Header{ID: "c-1", Status: "PAID", Version: 3}}, mongostore.Changes{})
		require.NoError(t, err, "the stored snapshot is read inside the transaction")
		tx.commit(t)
		c.Amount += 2
		b.requireClaim(t, c)
	},

	"AnAbortLeavesNothingBehind": func(t *testing.T, b *bundle) {
		c := newClaim("c-1")
		b.commit(t, c, mongostore.Changes{})
		before := b.snapshot(t, "c-1")
		tx := b.begin(t)
		_, err := b.store.Commit(tx, &payment{Header: c.Header, Paid: 1}, mongostore.Changes{})
		require.NoError(t, err)
		tx.abort(t)
		require.Equal(t, before, b.snapshot(t, "c-1"))
		b.commit(t, &payment{Header: c.Header, Paid: 2}, mongostore.Changes{})
		b.requireClaim(t, c)
	},
}
