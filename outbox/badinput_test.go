package outbox_test

import (
	"context"
	"errors"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
)

func TestBadInput(t *testing.T) { run(t, badInputTests) }

var invalidStrings = []string{"", "a\xff", "a\x00b"}

var badInputTests = tests{
	"InvalidMessageFailsTheWholeAppend": func(t *testing.T, b *bundle) {
		with := func(change func(m *outbox.Message)) outbox.Message {
			m := msg("e-1", "k")
			change(&m)
			return m
		}
		for _, c := range []struct {
			field string
			m     outbox.Message
		}{
			{"ID", with(func(m *outbox.Message) { m.ID = invalidStrings[0] })},
			{"ID", with(func(m *outbox.Message) { m.ID = invalidStrings[1] })},
			{"ID", with(func(m *outbox.Message) { m.ID = invalidStrings[2] })},
			{"Type", with(func(m *outbox.Message) { m.Type = invalidStrings[0] })},
			{"Type", with(func(m *outbox.Message) { m.Type = invalidStrings[1] })},
			{"Key", with(func(m *outbox.Message) { m.Key = invalidStrings[1] })},
			{"Key", with(func(m *outbox.Message) { m.Key = invalidStrings[2] })},
			{"Handlers", with(func(m *outbox.Message) { m.Handlers = nil })},
			{"Handlers[0]", with(func(m *outbox.Message) { m.Handlers = []string{""} })},
			{"Handlers[1]", with(func(m *outbox.Message) { m.Handlers = []string{"h", "a:b"} })},
			{"Handlers[1]", with(func(m *outbox.Message) { m.Handlers = []string{"h", "h"} })},
			{"Handlers[0]", with(func(m *outbox.Message) { m.Handlers = []string{"\xff"} })},
			{"NotBefore", with(func(m *outbox.Message) { m.NotBefore = time.Date(1969, 12, 31, 0, 0, 0, 0, time.UTC) })},
			{"NotBefore", with(func(m *outbox.Message) { m.NotBefore = time.Date(10000, 1, 1, 0, 0, 0, 0, time.UTC) })},
			{"Payload", with(func(m *outbox.Message) { m.Payload = make(chan int) })},
			{"Payload", with(func(m *outbox.Message) { m.Payload = math.NaN() })},
			{"Payload", with(func(m *outbox.Message) { m.Payload = failingMarshaler{} })},
			{"Headers", with(func(m *outbox.Message) { m.Headers = map[string]any{"f": func() {}} })},
			{"Headers", with(func(m *outbox.Message) { m.Headers = map[string]any{"\xff": 1} })},
		} {
			err := appendInTxn(t.Context(), b.store, msg("good", "k"), c.m)
			require.ErrorIs(t, err, mongostore.ErrInvalid, c.field)
			var v *mongostore.ValidationError
			require.ErrorAs(t, err, &v, c.field)
			require.Equal(t, "Message[1]."+c.field, v.Field)
		}
		b.requireEmpty(t)
	},

	"ClaimRejectsInvalidOptions": func(t *testing.T, b *bundle) {
		h := []string{"h"}
		for _, c := range []struct {
			field string
			opts  outbox.ClaimOptions
		}{
			{"Handlers", outbox.ClaimOptions{}},
			{"Handlers[0]", outbox.ClaimOptions{Handlers: []string{""}}},
			{"Handlers[1]", outbox.ClaimOptions{Handlers: []string{"h", "a:b"}}},
			{"Handlers[1]", outbox.ClaimOptions{Handlers: []string{"h", "h"}}},
			{"Limit", outbox.ClaimOptions{Handlers: h, Limit: -1}},
			{"Limit", outbox.ClaimOptions{Handlers: h, Limit: 10_001}},
			{"LeaseFor", outbox.ClaimOptions{Handlers: h, LeaseFor: -1}},
			{"LeaseFor", outbox.ClaimOptions{Handlers: h, LeaseFor: 365*24*time.Hour + 1}},
		} {
			_, err := b.store.Claim(t.Context(), c.opts)
			var v *mongostore.ValidationError
			require.ErrorAs(t, err, &v, "%+v", c)
			require.Equal(t, "ClaimOptions."+c.field, v.Field)
		}
		b.append(t, msg("e-1", ""))
		ds, err := b.store.Claim(t.Context(), outbox.ClaimOptions{Handlers: h, Limit: 10_000, LeaseFor: 365 * 24 * time.Hour})
		require.NoError(t, err)
		require.Len(t, ds, 1)
	},

	"LeaseMethodsRejectInvalidArguments": func(t *testing.T, b *bundle) {
		for name, end := range leaseOps {
			for _, d := range []*outbox.Delivery{nil, {}, {ID: "a\xff"}, {Token: "x"}, {ID: "a\xff", Token: "x"}, {ID: "a\x00", Token: "x"}} {
				require.ErrorIs(t, end(t.Context(), b.store, d), mongostore.ErrInvalid, name)
			}
			if name != "Bury" { // Bury needs no token
				require.ErrorIs(t, end(t.Context(), b.store, &outbox.Delivery{ID: "h:e-1"}), mongostore.ErrInvalid, name)
			}
			err := end(t.Context(), b.store, &outbox.Delivery{ID: "h:never", Token: "x"})
			require.ErrorIs(t, err, mongostore.ErrLeaseLost, name)
		}
		b.append(t, msg("e-1", ""))
		d := b.claimOne(t)
		require.ErrorIs(t, b.store.Complete(t.Context(), d, &outbox.Delivery{}), mongostore.ErrInvalid)
		for _, by := range []time.Duration{0, -1, 365*24*time.Hour + 1} {
			require.ErrorIs(t, b.store.Extend(t.Context(), d, by), mongostore.ErrInvalid)
		}
		for _, after := range []time.Duration{-1, 365*24*time.Hour + 1} {
			require.ErrorIs(t, b.store.Retry(t.Context(), d, after, nil), mongostore.ErrInvalid)
		}
		require.Equal(t, "processing", b.status(t, d.ID))
	},

	"RequeueRejectsInvalidIDs": func(t *testing.T, b *bundle) {
		b.append(t, msg("e-1", ""))
		id := b.bury(t, 1)[0]
		for _, bad := range invalidStrings {
			_, err := b.store.Requeue(t.Context(), id, bad)
			require.ErrorIs(t, err, mongostore.ErrInvalid)
		}
		require.Equal(t, "dead", b.status(t, id))
	},

	"PurgeRejectsInvalidOptions": func(t *testing.T, b *bundle) {
		now := b.clock.Now()
		for _, opts := range []outbox.PurgeOptions{{}, {Batch: 5}, {DeadBefore: now, Batch: -1}, {CompletedBefore: now, Batch: 10_001}} {
			_, err := b.store.Purge(t.Context(), opts)
			require.ErrorIs(t, err, mongostore.ErrInvalid, "%+v", opts)
		}
		_, err := b.store.Purge(t.Context(), outbox.PurgeOptions{DeadBefore: now, Batch: 10_000})
		require.NoError(t, err)
	},

	"ListRejectsInvalidOptions": func(t *testing.T, b *bundle) {
		for _, opts := range []outbox.ListOptions{
			{Status: "done"}, {Status: "$ne"}, {Limit: -1}, {Limit: 10_001}, {Handler: "a\xff"}, {Type: "a\xff"}, {Key: "a\x00"},
		} {
			_, err := b.store.List(t.Context(), opts)
			require.ErrorIs(t, err, mongostore.ErrInvalid, "%+v", opts)
		}
		_, err := b.store.List(t.Context(), outbox.ListOptions{Limit: 10_000})
		require.NoError(t, err)
	},

	"UserInputIsNeverAQueryOperator": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		odd := []string{"$ne", "$where", "a.b", "$", "{}", "*", ";", "\u2028", "h;", "\U0001F600"}
		for _, s := range odd {
			m := msg(s, s, s)
			m.Type = s
			b.append(t, m)
		}
		for _, s := range odd {
			for _, opts := range []outbox.ListOptions{{Handler: s}, {Key: s}, {Type: s}, {Handler: s, Key: s, Type: s, Status: "pending"}} {
				require.Len(t, b.listPage(t, opts), 1, "%+v", opts)
			}
			d := b.claimOne(t, s)
			require.Equal(t, []string{s + ":" + s, s, s}, []string{d.ID, d.Message.Key, d.Message.Type})
			require.NoError(t, b.store.Bury(t.Context(), d, errors.New("$$NOW")))
			require.Equal(t, 1, b.requeue(t, d.ID))
			b.complete(t, b.claimOne(t, s))
		}
	},
}

// failingMarshaler cannot be encoded as JSON.
type failingMarshaler struct{}

func (failingMarshaler) MarshalJSON() ([]byte, error) { return nil, errors.New("no") }

func TestTimes(t *testing.T) { run(t, timesTests) }

// outOfRangeTimes lie outside the years 1 to 9999. The first is milliseconds mistaken for seconds.
var outOfRangeTimes = []time.Time{
	time.Unix(time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC).UnixMilli(), 0),
	time.Date(10_000, 1, 1, 0, 0, 0, 0, time.UTC), time.Date(0, 12, 31, 0, 0, 0, 0, time.UTC), time.Date(-5, 1, 1, 0, 0, 0, 0, time.UTC),
	time.Unix(math.MaxInt64, 0), time.Unix(math.MinInt64, 0), time.Unix(1<<62, 0), time.UnixMilli(math.MaxInt64), time.UnixMilli(math.MinInt64),
}

var timesTests = tests{
	"PurgeRejectsOutOfRangeTimes": func(t *testing.T, b *bundle) {
		b.append(t, msg("e-1", "k"), msg("e-2", "k"))
		b.bury(t, 1)
		b.complete(t, b.claimOne(t))
		for _, at := range outOfRangeTimes {
			_, err := b.store.Purge(t.Context(), outbox.PurgeOptions{DeadBefore: at})
			require.Equal(t, "PurgeOptions.DeadBefore", invalidField(err), "%v", at)
			_, err = b.store.Purge(t.Context(), outbox.PurgeOptions{DeadBefore: b.clock.Now().Add(time.Hour), CompletedBefore: at})
			require.Equal(t, "PurgeOptions.CompletedBefore", invalidField(err), "%v", at)
		}
		require.Len(t, allDocs(t, b.deliveries), 2)
	},

	"AppendRejectsOutOfRangeNotBefore": func(t *testing.T, b *bundle) {
		for _, at := range outOfRangeTimes {
			m := msg("e-1", "k")
			m.NotBefore = at
			require.Equal(t, "Message[0].NotBefore", invalidField(appendInTxn(t.Context(), b.store, m)), "%v", at)
		}
		b.requireEmpty(t)
	},

	"OutOfRangeClockWritesNothing": func(t *testing.T, b *bundle) {
		b.append(t, msg("e-1", "k"), msg("e-2", ""), msg("e-3", "k", "dead"))
		held := b.claim(t, 2)
		require.NoError(t, b.store.Bury(t.Context(), b.claimOne(t, "dead"), nil))
		before := allDocs(t, b.deliveries)
		for _, at := range outOfRangeTimes {
			clock := mongostoretest.NewClock(at)
			s, err := outbox.New(b.client, outbox.Config{Database: b.db.Name(), Clock: clock})
			require.NoError(t, err)
			bus := newBusOn(t, s, outbox.BusConfig{})
			for name, write := range map[string]func(ctx context.Context) error{
				"Append": func(ctx context.Context) error { return appendInTxn(ctx, s, msg("e-4", "k")) },
				"Claim": func(ctx context.Context) error {
					_, err := s.Claim(ctx, outbox.ClaimOptions{Handlers: []string{"h"}})
					return err
				},
				"Requeue": func(ctx context.Context) error { _, err := s.Requeue(ctx, "dead:e-3"); return err },
				"Discard": func(ctx context.Context) error { _, err := s.Discard(ctx, "dead:e-3"); return err },
				"Run":     bus.Run,
				"Drain":   func(ctx context.Context) error { _, err := bus.Drain(ctx); return err },
				"Complete in a transaction": func(ctx context.Context) error {
					return s.Transaction(ctx, func(ctx context.Context) error { return s.Complete(ctx, held[1]) })
				},
			} {
				ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
				require.Equal(t, "Config.Clock", invalidField(write(ctx)), "%s at %v", name, at)
				cancel()
			}
			for name, end := range leaseOps {
				require.Equal(t, "Config.Clock", invalidField(end(t.Context(), s, held[0])), "%s at %v", name, at)
			}
		}
		require.Equal(t, before, allDocs(t, b.deliveries))
	},

	"AnyClockInYears1To9999Works": func(t *testing.T, b *bundle) {
		for i, at := range []time.Time{{}, time.Date(1, 1, 2, 0, 0, 0, 0, time.UTC), time.Date(1960, 1, 1, 0, 0, 0, 0, time.UTC), time.Date(9999, 12, 30, 0, 0, 0, 0, time.UTC)} {
			s, err := outbox.New(b.client, outbox.Config{Database: b.db.Name(), Clock: mongotest.FixedClock(at)})
			require.NoError(t, err)
			id := string(rune('a' + i))
			require.NoError(t, appendInTxn(t.Context(), s, msg(id, id, id)))
			ds, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{id}})
			require.NoError(t, err)
			require.Len(t, ds, 1, "%v", at)
			require.NoError(t, s.Bury(t.Context(), ds[0], errors.New("no")))
		}
		n, err := b.store.Purge(t.Context(), outbox.PurgeOptions{DeadBefore: time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC)})
		require.NoError(t, err)
		require.EqualValues(t, 4, n)
	},
}
