package flow_test

import (
	"context"
	"fmt"
	"time"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/flow/cron"
)

// After an outage, each missed day is billed, one at a time and in order.
func ExampleWorkflow_ScheduleWith() {
	ctx := context.Background()
	e, clock, done := exampleEngineWithClock() // a fake Config.Clock, so that the example does not wait
	defer done()

	billing := flow.Register(e, "billing", func(c *flow.Context, day string) (string, error) {
		return "billed", flow.Do(c, "bill", func(context.Context) error {
			fmt.Println("billing on", day)
			return nil
		})
	})
	weekdays, err := cron.Parse("0 6 * * MON-FRI", time.UTC)
	exampleCheck(err)
	day := func(at time.Time) string { return at.Weekday().String() }
	billing.ScheduleWith("billing", weekdays, day, flow.ScheduleOptions{SkipOverlap: true, CatchUp: 7 * 24 * time.Hour})

	for _, d := range []time.Duration{0, 72 * time.Hour, time.Second, time.Second} { // the clock starts on a Monday
		clock.Advance(d)
		_, err := e.Drain(ctx) // a service calls e.Run instead
		exampleCheck(err)
	}
	// Output:
	// billing on Monday
	// billing on Tuesday
	// billing on Wednesday
}
