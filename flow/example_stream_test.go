package flow_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// A step reports its progress, and any process reads the latest report.
func ExampleEmit() {
	ctx := context.Background()
	e, done := exampleEngine()
	defer done()

	crawl := flow.Register(e, "crawl", func(c *flow.Context, pages int) (int, error) {
		return pages, flow.Do(c, "fetch", func(ctx context.Context) error {
			for page := 1; page <= pages; page++ {
				if err := flow.Emit(ctx, 100*page/pages); err != nil {
					return err
				}
			}
			return nil
		})
	})
	_, err := crawl.Start(ctx, "crawl-1", 4)
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)

	for item, err := range e.Stream(ctx, "crawl-1", -1) {
		exampleCheck(err)
		if !item.Discard {
			var percent int
			exampleCheck(item.Decode(&percent))
			fmt.Printf("%s: %d%%\n", item.Step, percent)
		}
	}
	// Output: fetch: 100%
}

// A reader collects the values of each attempt, and drops those that a retry has replaced.
func ExampleEngine_Stream() {
	ctx := context.Background()
	e, done := exampleEngine()
	defer done()

	isUp := false // the state of a language model
	answer := flow.Register(e, "answer", func(c *flow.Context, _ string) (bool, error) {
		return true, flow.Do(c, "reply", func(ctx context.Context) error {
			if !isUp {
				isUp = true
				return errors.Join(flow.Emit(ctx, "Good"), mongostore.RetryAfter(time.Millisecond, errors.New("connection reset")))
			}
			return errors.Join(flow.Emit(ctx, "Hello, "), flow.Emit(ctx, "Ada"))
		})
	})
	_, err := answer.Start(ctx, "chat-1", "Greet me")
	exampleCheck(err)
	_, err = e.Drain(ctx)
	exampleCheck(err)

	texts := map[int64]string{} // by attempt
	// After a disconnect, pass the last item's Position instead of 0.
	for item, err := range e.Stream(ctx, "chat-1", 0) {
		exampleCheck(err)
		if item.Discard {
			delete(texts, item.Attempt)
		} else {
			var token string
			exampleCheck(item.Decode(&token))
			texts[item.Attempt] += token
		}
		fmt.Println(slices.Collect(maps.Values(texts)))
	}
	// Output:
	// [Good]
	// []
	// [Hello, ]
	// [Hello, Ada]
}
