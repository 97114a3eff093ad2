package costs_test

import (
	"crypto/rand"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// BenchmarkUpdateAfterManyEvents produces the figures in docs/benchmarks.md#handled-events. Nothing else may use the server.
func BenchmarkUpdateAfterManyEvents(b *testing.B) {
	const rounds, calls = 9, 300
	server := mongotest.ReplicaSet(b)
	client, database := server.Database(b)
	var sent mongotest.Commands
	store := newRecordedStore(b, server, database, mongostore.Config{}, &sent)
	handle := func(id string, events int) {
		for range events {
			opts := mongostore.UpdateOptions{EventID: rand.Text(), Create: true}
			_, err := store.Update(b.Context(), id, &order{}, opts, func(*mongostore.Changes) error { return nil })
			require.NoError(b, err)
		}
	}
	sizes := []int{100, 1500, 10_000, 100_000}
	for _, size := range sizes[2:] {
		for range size / 1000 {
			handle(fmt.Sprint(size), 1000)
			sent.Reset()
		}
	}
	figures := map[string][]float64{}
	for b.Loop() {
		for round := range rounds {
			for _, size := range sizes {
				ids := []string{fmt.Sprint(size)}
				if size < 2000 { // new executions keep the number of events near size
					ids = nil
					for i := range max(calls*5/size, 1) {
						ids = append(ids, fmt.Sprint(size, "-", round, "-", i, rand.Text()))
						handle(ids[i], size)
					}
				}
				sent.Reset()
				cpu := serverCPU(b, client)
				began := time.Now()
				for _, id := range ids {
					handle(id, calls/len(ids))
				}
				for unit, total := range map[string]float64{
					"ms":            time.Since(began).Seconds() * 1000,
					"server-cpu-ms": (serverCPU(b, client) - cpu).Seconds() * 1000,
					"commands":      float64(len(sent.Names())),
				} {
					name := fmt.Sprint(unit, "@", size)
					figures[name] = append(figures[name], total/calls)
				}
			}
		}
	}
	for name, values := range figures {
		b.ReportMetric(slices.Sorted(slices.Values(values))[len(values)/2], name)
	}
}

func serverCPU(tb testing.TB, client *mongo.Client) time.Duration {
	status, err := client.Database("admin").RunCommand(tb.Context(), bson.M{"serverStatus": 1}).Raw()
	require.NoError(tb, err)
	micros := status.Lookup("extra_info", "user_time_us").AsInt64() + status.Lookup("extra_info", "system_time_us").AsInt64()
	return time.Duration(micros) * time.Microsecond
}
