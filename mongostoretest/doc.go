// Package mongostoretest tests code that uses mongostore against the faults that occur in production. It
// provides:
//
//   - a database per test on a real MongoDB: [Database]
//   - duplicate deliveries, to check that handlers are idempotent: [Twice], [EventTwice]
//   - a fake clock that skips to the next timer or retry of a relay, an outbox.Bus or a flow.Engine:
//     [Clock.RunFor], [Clock.RunUntilIdle]
//   - a crash at each commit or checkpoint of a handler or workflow: [CrashAfterEachWrite]
//   - killed workers, races and lost replies: [TestEngine], [BadWeather]
//   - a check that changed workflows can continue the runs of deployed code: [SaveRuns], [CheckRuns]
//   - assertions that print the stored state on failure: [RequireStatus], [RequireEmitted], [RequireTimers],
//     [RequireNothingPending]
//
// This test simulates two days in milliseconds:
//
//	func TestUnpaidOrderIsCancelled(t *testing.T) {
//		client, db := mongostoretest.Database(t)
//		var clock mongostoretest.Clock
//		store, err := mongostore.New(client, mongostore.Config{Database: db, Clock: &clock, Logger: slog.Default()})
//		...
//		relay, err := store.NewRelay(mongostoretest.Twice(t, store, handlers), mongostore.RelayConfig{})
//		...
//		clock.RunFor(t, 48*time.Hour, relay)
//		mongostoretest.RequireStatus(t, store, "order-1", "CANCELLED")
//	}
//
// docs/testing.md is a tutorial. The package depends only on the MongoDB driver and the standard library.
package mongostoretest
