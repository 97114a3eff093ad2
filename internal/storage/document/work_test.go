package document

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// workSummary is a comparable summary of a Work.
type workSummary struct {
	spawns, outbox, timers int
	firstTimer             string // name of the timer that is delivered first
	more, noTimers         bool
	malformed              []string // field names of the malformed entries
}

func TestReadWork(t *testing.T) {
	t.Parallel()
	entries := func(n int, others ...any) (list bson.A) {
		for i := range n {
			list = append(list, op("seq", i+1))
		}
		return append(list, others...)
	}
	timers := bson.D{e("late", 99.5), e("early", int32(3)), e("far", 1e9), e("same", 3.0)}
	many := bson.D{}
	for i := range 150 {
		many = append(many, e(fmt.Sprintf("t%03d", i), float64(200-i)))
	}
	const all, noSpawns = Kinds(7), Kinds(1<<Outbox | 1<<Timers)
	for name, c := range map[string]struct {
		kinds Kinds
		doc   bson.D
		want  workSummary
	}{
		"missing fields":     {all, bson.D{}, workSummary{}},
		"every kind":         {all, bson.D{e("outbox", entries(3)), e("spawns", entries(2)), e("timers", timers)}, workSummary{spawns: 2, outbox: 3, timers: 3, firstTimer: "early"}},
		"empty fields":       {all, bson.D{e("outbox", bson.A{}), e("spawns", bson.A{}), e("timers", bson.D{})}, workSummary{noTimers: true}},
		"many events":        {all, bson.D{e("outbox", entries(101)), e("spawns", entries(2)), e("timers", timers)}, workSummary{spawns: 2, outbox: 100, more: true}},
		"many spawns":        {all, bson.D{e("outbox", entries(2)), e("spawns", entries(101)), e("timers", timers)}, workSummary{spawns: 100, more: true}},
		"many timers":        {all, bson.D{e("timers", many)}, workSummary{timers: 50, firstTimer: "t149"}},
		"spawns not relayed": {noSpawns, bson.D{e("outbox", entries(2)), e("spawns", entries(101)), e("timers", timers)}, workSummary{outbox: 2, timers: 3, firstTimer: "early"}},
		"timers not relayed": {1 << Outbox, bson.D{e("outbox", entries(2)), e("timers", timers)}, workSummary{outbox: 2}},
		"null":               {all, bson.D{e("outbox", nil), e("spawns", nil), e("timers", nil)}, workSummary{}},
		"wrong field types": {all, bson.D{e("outbox", "text"), e("spawns", bson.D{}), e("timers", bson.A{})}, workSummary{
			malformed: []string{"spawns", "outbox", "timers"},
		}},
		"malformed timer": {all, bson.D{e("timers", bson.D{e("a", "soon"), e("b", 1.0)})}, workSummary{timers: 1, firstTimer: "b", malformed: []string{"timers.a"}}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			rules := Rules{Relayed: c.kinds}
			w := rules.ReadWork(rawbson.MustMarshal(c.doc), 100)
			got := workSummary{spawns: len(w.Spawns), outbox: len(w.Outbox), timers: len(w.Timers), more: w.More, noTimers: w.NoTimers}
			if len(w.Timers) > 0 {
				got.firstTimer = w.Timers[0].Field
			}
			for _, m := range w.Malformed {
				got.malformed = append(got.malformed, m.Field)
			}
			require.Equal(t, c.want, got)
		})
	}
}
