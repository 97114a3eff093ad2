package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

const (
	busProcesses = 4
	eventsPerKey = 20
	clockRate    = 10 // so that a lease of 30 s ends after 3 s
	busLease     = 30 * time.Second

	envBusURI      = "MONGOSTORE_TEST_BUS_URI" // if set, TestMain runs a bus instead of the tests
	envBusDatabase = "MONGOSTORE_TEST_BUS_DATABASE"
	envBusSkew     = "MONGOSTORE_TEST_BUS_SKEW"
	envBusStart    = "MONGOSTORE_TEST_BUS_START"
)

// fastClock runs clockRate times faster than real time, offset by skew.
type fastClock struct {
	start time.Time
	skew  time.Duration
}

func (c fastClock) Now() time.Time { return c.start.Add(time.Since(c.start)*clockRate + c.skew) }

// busRun is the record that a child process writes when a handler starts.
type busRun struct {
	Handler  string `bson:"handler"`
	Key      string `bson:"key"`
	Sequence int64  `bson:"sequence"`
	PID      int    `bson:"pid"`
	Start    int64  `bson:"start"` // Unix nanoseconds, in real time
}

// runBusProcess is the main function of a child process. It runs a bus until ctx is done.
func runBusProcess(ctx context.Context) error {
	skew, err := time.ParseDuration(os.Getenv(envBusSkew))
	if err != nil {
		return err
	}
	start, err := strconv.ParseInt(os.Getenv(envBusStart), 10, 64)
	if err != nil {
		return err
	}
	client, err := mongo.Connect(options.Client().ApplyURI(os.Getenv(envBusURI)))
	if err != nil {
		return err
	}
	defer func() { _ = client.Disconnect(context.Background()) }()
	db := client.Database(os.Getenv(envBusDatabase))
	store, err := outbox.New(client, outbox.Config{Database: db.Name(), Clock: fastClock{time.Unix(0, start), skew}})
	if err != nil {
		return err
	}
	bus, err := outbox.NewBus(store, outbox.BusConfig{PollEvery: 100 * time.Millisecond})
	if err != nil {
		return err
	}
	if err := subscribeBoth(bus, db); err != nil {
		return err
	}
	return bus.Run(ctx)
}

// subscribeBoth subscribes a plain handler that records its runs, and a transactional handler that also
// writes an effect. If db is nil, both are subscribed with nil functions, for a publisher.
func subscribeBoth(bus *outbox.Bus, db *mongo.Database) error {
	opts := outbox.SubscribeOptions{MaxAttempts: -1, Backoff: func(int) time.Duration { return 500 * time.Millisecond }}
	transactional := opts
	transactional.Transactional = true
	if db == nil {
		return errors.Join(outbox.Subscribe[placed](bus, "plain", nil, opts), outbox.Subscribe[placed](bus, "effect", nil, transactional))
	}
	begin := func(ctx context.Context, handler string, e outbox.Event[placed]) error {
		_, err := db.Collection("runs").InsertOne(mongo.NewSessionContext(ctx, nil),
			busRun{handler, e.Key, e.Sequence, os.Getpid(), time.Now().UnixNano()})
		<-time.After(rand.N(20 * time.Millisecond))
		return err
	}
	plain := func(ctx context.Context, e outbox.Event[placed]) error { return begin(ctx, "plain", e) }
	effect := func(ctx context.Context, e outbox.Event[placed]) error {
		if err := begin(ctx, "effect", e); err != nil {
			return err
		}
		_, err := db.Collection("effects").UpdateOne(ctx, kv("_id", e.Key), kv("$push", kv("applied", e.Sequence)), options.UpdateOne().SetUpsert(true))
		return err
	}
	return errors.Join(outbox.Subscribe(bus, "plain", plain, opts), outbox.Subscribe(bus, "effect", effect, transactional))
}

// TestBusProcessesThatAreKilled repeatedly kills 4 bus processes with skewed clocks while the test publishes
// events. MONGOSTORE_TEST_EXECUTIONS sets the number of keys. MONGOSTORE_TEST_SEED reproduces the kills and
// clock skews of a run.
func TestBusProcessesThatAreKilled(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "kills processes")
	// Limit how long the open transactions of a killed process hold their locks.
	cluster := mongotest.Start(t, mongotest.Options{ReplicaSet: true, Args: []string{"--setParameter", "transactionLifetimeLimitSeconds=2"}})
	keys := mongotest.EnvInt(t, "MONGOSTORE_TEST_EXECUTIONS", 16)
	client, start := cluster.Client(), time.Now()
	db := client.Database("killed")
	store, err := outbox.New(client, outbox.Config{Database: db.Name(), Clock: fastClock{start: start}})
	require.NoError(t, err)
	require.NoError(t, store.Setup(t.Context()))
	for _, name := range []string{"runs", "effects"} {
		require.NoError(t, db.CreateCollection(t.Context(), name))
	}
	published := make(chan error, 1)
	go func() { published <- publishAll(t.Context(), store, keys) }()
	kills, _ := mongotest.KillPlan{
		Workers: busProcesses, MaxKills: max(8, keys/10), MinPause: 50 * time.Millisecond, MaxPause: 250 * time.Millisecond,
		MaxSkew: busLease / 4, Env: func(skew time.Duration) []string {
			return []string{envBusURI + "=" + cluster.URI(), envBusDatabase + "=" + db.Name(),
				envBusSkew + "=" + skew.String(), envBusStart + "=" + strconv.FormatInt(start.UnixNano(), 10)}
		},
	}.Run(t, func(ctx context.Context) (bool, error) {
		st, err := store.Stats(ctx)
		return st.Completed == int64(2*keys*eventsPerKey), err
	})
	require.NoError(t, mongotest.Receive(t, published))
	mongotest.ReportProcessKills(t, kills, 2*keys*eventsPerKey)
	checkRuns(t, db, keys)
}

// publishAll publishes the events of all keys, round-robin.
func publishAll(ctx context.Context, store *outbox.Store, keys int) error {
	bus, err := outbox.NewBus(store, outbox.BusConfig{})
	if err != nil {
		return err
	}
	if err := subscribeBoth(bus, nil); err != nil {
		return err
	}
	for i := range eventsPerKey {
		for k := range keys {
			err := store.Transaction(ctx, func(ctx context.Context) error {
				return bus.Publish(ctx, outbox.PublishOptions{ID: fmt.Sprintf("e-%d-%d", k, i), Key: fmt.Sprint("k-", k)}, placed{N: i})
			})
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// checkRuns fails the test unless each handler's first runs cover every event in order, and each effect was
// applied exactly once.
func checkRuns(t *testing.T, db *mongo.Database, keys int) {
	t.Helper()
	cur, err := db.Collection("runs").Find(t.Context(), bson.D{}, options.Find().SetSort(kv("start", 1)))
	require.NoError(t, err)
	var runs []busRun
	require.NoError(t, cur.All(t.Context(), &runs))
	first, pids := map[string][]int64{}, map[int]bool{}
	seen := map[string]bool{}
	for _, r := range runs {
		pids[r.PID] = true
		keyQueue := r.Handler + " " + r.Key
		if id := fmt.Sprintf("%s %d", keyQueue, r.Sequence); !seen[id] {
			seen[id] = true
			first[keyQueue] = append(first[keyQueue], r.Sequence)
		}
	}
	var want []int64
	for i := range eventsPerKey {
		want = append(want, int64(i)+1)
	}
	require.Len(t, first, 2*keys)
	for keyQueue, sequences := range first {
		require.Equal(t, want, sequences, "order of first deliveries in lane %s", keyQueue)
	}
	effects := allDocs(t, db.Collection("effects"))
	require.Len(t, effects, keys)
	for _, doc := range effects {
		var e struct{ Applied []int64 }
		require.NoError(t, bson.Unmarshal(doc, &e))
		require.Equal(t, want, e.Applied, "each effect once, and in order: %s", doc)
	}
	for _, doc := range allDocs(t, db.Collection("outbox_deliveries")) {
		require.Equal(t, "completed", doc.Lookup("status").StringValue())
	}
	t.Logf("%d runs of %d deliveries, by %d processes", len(runs), 2*keys*eventsPerKey, len(pids))
}
