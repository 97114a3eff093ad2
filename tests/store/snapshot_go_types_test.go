package store_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
)

// exerciseGoTypes checks execution types that hold more than plain data, such as locks and interfaces.
func exerciseGoTypes(t *testing.T, h *harness) {
	run(t, h.withoutIndexes, goTypeTests)
	run(t, h.withoutIndexes, wholeValueTests)
}

// lockingOrder is an order with synchronization primitives and cached values.
type lockingOrder struct {
	sync.Mutex
	order
	rw      sync.RWMutex
	parts   [2]struct{ mu sync.Mutex }
	once    sync.Once
	workers sync.WaitGroup
	hits    atomic.Int64 `json:"-"`
	logger  *slog.Logger `json:"-"`
	sums    struct {
		sync.Mutex
		byItem map[string]int
	} `json:"-"`
}

func (g *lockingOrder) lockAll() (unlock func()) {
	g.Lock()
	g.rw.RLock()
	g.parts[1].mu.Lock()
	g.sums.Lock()
	g.workers.Add(1)
	return func() {
		g.workers.Done()
		g.sums.Unlock()
		g.parts[1].mu.Unlock()
		g.rw.RUnlock()
		g.Unlock()
	}
}

func (g *lockingOrder) compute() {
	g.hits.Add(1)
	g.once.Do(func() { g.sums.byItem = map[string]int{"of": g.Total} })
	g.logger = slog.Default()
}

func (g *lockingOrder) requireNothingComputed(t *testing.T) {
	t.Helper()
	require.Zero(t, g.hits.Load())
	require.Nil(t, g.sums.byItem)
	require.Nil(t, g.logger)
	again := false
	g.once.Do(func() { again = true })
	require.True(t, again, "each load resets the sync.Once")
}

// figure is an interface type, which encoding/json can encode but not decode.
type figure interface{ area() int }

type square struct{ Side int }

func (s square) area() int { return s.Side * s.Side }

type drawing struct {
	mongostore.Header
	Shape figure               `json:"shape"`
	Pages []map[string]*figure `json:"pages"`
	Err   error                `json:"err"`
	Any   any                  `json:"any"`
	Cache figure               `json:"-"`
	Price *cents               `json:"price"`
}

// cents encodes as a JSON string and has no matching decoder.
type cents struct{ N int }

func (c cents) MarshalJSON() ([]byte, error) { return fmt.Appendf(nil, `"%d ct"`, c.N), nil }

// selfDecoding decodes its interface field in its own UnmarshalJSON.
type selfDecoding struct {
	mongostore.Header
	Shape figure
}

func (r *selfDecoding) UnmarshalJSON(text []byte) error {
	var as struct{ Shape *square }
	err := json.Unmarshal(text, &as)
	if as.Shape != nil {
		r.Shape = *as.Shape
	}
	return err
}

// oneNumber is an execution that encodes as a JSON number instead of an object.
type oneNumber struct {
	mongostore.Header
	N int
}

func (o *oneNumber) MarshalJSON() ([]byte, error)    { return json.Marshal(o.N) }
func (o *oneNumber) UnmarshalJSON(text []byte) error { return json.Unmarshal(text, &o.N) }

// onlyNull encodes as JSON null, which cannot be loaded.
type onlyNull struct{ mongostore.Header }

func (onlyNull) MarshalJSON() ([]byte, error) { return []byte("null"), nil }

// withoutHeader embeds a Header but returns nil from ExecutionHeader.
type withoutHeader struct{ mongostore.Header }

func (*withoutHeader) ExecutionHeader() *mongostore.Header { return nil }

// shapeCodec is a custom codec that also uses JSON.
type shapeCodec struct{}

func (shapeCodec) Marshal(v any) ([]byte, error)      { return json.Marshal(v) }
func (shapeCodec) Unmarshal(data []byte, v any) error { return json.Unmarshal(data, v) }

var goTypeTests = tests{
	"RejectsUndecodableValues": func(t *testing.T, b *bundle) {
		header := func(id string) mongostore.Header { return mongostore.Header{ID: id, Status: "NEW"} }
		stored := &drawing{Header: header("o-1")}
		b.commit(t, stored, mongostore.Changes{})
		inner := figure(square{1})
		for field, change := range map[string]func(*drawing){
			"Execution.shape":         func(d *drawing) { d.Shape = square{2} },
			"Execution.pages.1.front": func(d *drawing) { d.Pages = []map[string]*figure{nil, {"front": &inner}} },
			"Execution.err":           func(d *drawing) { d.Err = errors.New("boom") },
			"Execution.price":         func(d *drawing) { d.Price = &cents{5} },
		} {
			for _, o := range []drawing{{Header: header("new")}, *stored} {
				change(&o)
				version := o.Version
				_, err := b.store.Commit(t.Context(), &o, b.allChanges("ev-1"))
				requireInvalid(t, err, field)
				require.Equal(t, version, o.Version)
			}
		}
		_, err := b.store.Commit(t.Context(), &onlyNull{header("new")}, mongostore.Changes{})
		requireInvalid(t, err, "Execution")
		require.Equal(t, 1, b.count(t))
		require.EqualValues(t, 1, b.load(t, "o-1").Version)
		require.Zero(t, b.counter(t, "outbox"), "nothing was sent")
	},

	"AcceptsDecodableValues": func(t *testing.T, b *bundle) {
		header := mongostore.Header{ID: "o-1", Status: "NEW"}
		o := &drawing{Header: header, Any: square{2}, Cache: square{3}, Pages: []map[string]*figure{{"front": nil}}}
		b.commit(t, o, mongostore.Changes{})
		b.commit(t, o, mongostore.Changes{})
		var back drawing
		require.NoError(t, b.store.Load(t.Context(), "o-1", &back))
		require.Equal(t, map[string]any{"Side": 2.0}, back.Any)

		header.ID = "o-2"
		b.commit(t, &selfDecoding{header, square{2}}, mongostore.Changes{})
		var itself selfDecoding
		require.NoError(t, b.store.Load(t.Context(), "o-2", &itself))
		require.Equal(t, square{2}, itself.Shape)

		header.ID = "o-3"
		b.commit(t, &oneNumber{header, 7}, mongostore.Changes{})
		var number oneNumber
		require.NoError(t, b.store.Load(t.Context(), "o-3", &number))
		require.Equal(t, "7 o-3 NEW", fmt.Sprint(number.N, " ", number.ID, " ", number.Status))
		require.NoError(t, b.store.Delete(t.Context(), "o-3", 1)) // the invariant check expects JSON objects

		header.ID = "o-4"
		other := b.newStore(t, func(c *mongostore.Config) { c.Codec = shapeCodec{} })
		_, err := other.Commit(t.Context(), &drawing{Header: header, Shape: square{2}}, mongostore.Changes{})
		require.NoError(t, err, "the output of a custom codec is not checked")
	},

	"FieldKeepsItsValueInEveryGoVersion": func(t *testing.T, b *bundle) {
		type priced struct {
			mongostore.Header
			Price struct{ Cents int } `json:"€"`
		}
		for _, name := range []string{"Price", "€"} { // as Go 1.26 and Go 1.27 write the field
			stored := `{"` + name + `":{"Cents":5,"unknown":1}}`
			b.create(t, name, mongostore.Changes{Emits: []mongostore.Emit{{Event: json.RawMessage(stored)}}})
			b.set(t, name, d("data", stored))
			var exe priced
			require.NoError(t, b.store.Load(t.Context(), name, &exe))
			require.Equal(t, 5, exe.Price.Cents)

			exe.Price.Cents = 6
			b.commit(t, &exe, mongostore.Changes{})

			data := b.doc(t, name).Lookup("data").StringValue()
			require.Contains(t, data, `{"Cents":6,"unknown":1}`)
			require.Equal(t, 1, strings.Count(data, "Cents"), "the other version would read a stale copy")
		}
		entries := b.outbox(t, 0)
		require.Len(t, entries, 2)
		for _, entry := range entries {
			var event priced
			require.NoError(t, entry.Decode(&event))
			require.Equal(t, 5, event.Price.Cents)
		}
	},

	"TypeMismatchIsNotDescribedAsDamage": func(t *testing.T, b *bundle) {
		type line struct {
			Price int `json:"price"`
		}
		type invoice struct {
			mongostore.Header
			Lines []line    `json:"lines"`
			Due   time.Time `json:"due"`
		}
		b.create(t, "o-1", mongostore.Changes{
			Emits: []mongostore.Emit{{Event: event{Kind: "x"}}}, Spawns: []mongostore.Spawn{{ChildID: "c", Input: d("kind", "x")}}, Trace: d("kind", "x"),
		})
		for data, wantText := range map[string]string{
			`{"lines":[{"price":1},{"price":"5.50"}]}`: `mongostore: execution "o-1": data: cannot be decoded into *store_test.invoice: ` +
				"lines.1.price is string in JSON, but int in Go",
			`{"lines":{}}`:       `mongostore: execution "o-1": data: cannot be decoded into *store_test.invoice: lines is object in JSON, but []store_test.line in Go`,
			`{"due":"tomorrow"}`: `mongostore: execution "o-1": data: cannot be decoded into *store_test.invoice: parsing time`,
		} {
			b.set(t, "o-1", d("data", data))
			err := b.store.Load(t.Context(), "o-1", &invoice{})
			requireDamaged(t, err, "o-1", "data")
			require.ErrorContains(t, err, wantText)
			if unfit := (*json.UnmarshalTypeError)(nil); !strings.Contains(data, "due") {
				require.ErrorAs(t, err, &unfit)
				require.Contains(t, unfit.Field, "lines")
			}
		}
		for _, data := range []string{`{"lines":`, `{"lines":[]}}`, "null", " null", "[]", "5", `"text"`, ""} {
			b.set(t, "o-1", d("data", data))
			err := b.store.Load(t.Context(), "o-1", &invoice{})
			requireDamaged(t, err, "o-1", "data")
			require.ErrorContains(t, err, `damaged execution "o-1"`, data)
		}
		require.ErrorContains(t, mongostore.OutboxEntry{Event: []byte(`{"B":"!"}`)}.Decode(new(struct{ B []byte })), "illegal base64 data")
		var number struct{ Kind int }
		for field, err := range map[string]error{
			"outbox.event": b.outbox(t, 0)[0].Decode(&number), "spawns.context": b.spawns(t, 0)[0].Decode(&number),
			"trace.0": b.store.ReadTrace(t.Context(), "o-1", &[]struct{ Kind int }{}),
		} {
			requireDamaged(t, err, "o-1", field)
			require.ErrorContains(t, err, "cannot be decoded into", field)
			require.NotContains(t, err.Error(), "damaged")
		}
	},

	"LoadKeepsLocksAndResetsOtherFields": func(t *testing.T, b *bundle) {
		b.create(t, "o-1")
		b.create(t, "broken")
		b.set(t, "broken", d("data", `{"total":"five"}`))
		b.create(t, "damaged")
		b.set(t, "damaged", d("status", 5))
		var g lockingOrder
		update := func(id string) error {
			_, err := b.store.Update(t.Context(), id, &g, mongostore.UpdateOptions{Create: true}, func(*mongostore.Changes) error {
				require.Nil(t, g.logger)
				return nil
			})
			return err
		}
		for name, load := range map[string]func() error{
			"Load":                 func() error { return b.store.Load(t.Context(), "o-1", &g) },
			"Update":               func() error { return update("o-1") },
			"Update with Create":   func() error { return update("new") },
			"Load, half decoded":   func() error { require.Error(t, b.store.Load(t.Context(), "broken", &g)); return nil },
			"Load, damaged header": func() error { require.Error(t, b.store.Load(t.Context(), "damaged", &g)); return nil },
		} {
			g.Total = 99
			g.compute()
			unlock := g.lockAll()
			require.NoError(t, load(), name)
			require.False(t, g.TryLock() || g.rw.TryLock() || g.parts[1].mu.TryLock() || g.sums.TryLock(), "all locks are still held")
			unlock()
			require.Zero(t, g.Total, name)
			g.requireNothingComputed(t)
		}
	},

	"ValueCanLoadItselfInsideSyncOnce": func(t *testing.T, b *bundle) {
		b.create(t, "o-1")
		var g lockingOrder
		load := func(ctx context.Context) (err error) {
			g.once.Do(func() { err = b.store.Load(ctx, "o-1", &g) })
			return err
		}
		require.NoError(t, load(t.Context()))
		g.Total = 5
		require.NoError(t, load(t.Context()))
		require.Equal(t, 5, g.Total, "not loaded again")
	},

	"RejectsInvalidExecutionTypes": func(t *testing.T, b *bundle) {
		b.create(t, "o-1")
		var none *order
		header := mongostore.Header{ID: "o-1", Version: 1}
		for name, exe := range map[string]mongostore.Execution{
			"nil": nil, "a nil pointer": none, "no pointer": nonPointerExecution(1), "a bare Header": &header, "two Headers": &twoHeaders{},
			"a Header by pointer": &headerByPointer{&header}, "a nil Header by pointer": &headerByPointer{}, "a hidden field": &hidesStatus{Header: header},
			"a hidden JSON key": &hidesInJSON{Header: header}, "a marshaler that swallows": &embedsMarshaler{Header: header},
		} {
			_, err := b.store.Commit(t.Context(), exe, emit(1))
			require.Error(t, err, name)
			requireInvalid(t, err, "Execution")
			requireInvalid(t, b.store.Load(t.Context(), "o-1", exe), "Execution")
			_, err = b.store.LoadForEvent(t.Context(), "o-1", "ev-1", exe)
			requireInvalid(t, err, "Execution")
		}
		require.EqualValues(t, 1, b.load(t, "o-1").Version)
		require.Zero(t, b.counter(t, "outbox"))
	},

	"RejectsNilHeader": func(t *testing.T, b *bundle) {
		_, err := b.store.Commit(t.Context(), &withoutHeader{}, mongostore.Changes{})
		require.ErrorIs(t, err, mongostore.ErrInvalid)
		require.ErrorIs(t, b.store.Load(t.Context(), "o-1", &withoutHeader{}), mongostore.ErrInvalid)
		_, err = b.store.Update(t.Context(), "o-1", &withoutHeader{}, mongostore.UpdateOptions{Create: true}, func(*mongostore.Changes) error { return nil })
		require.ErrorIs(t, err, mongostore.ErrInvalid)
	},
}
