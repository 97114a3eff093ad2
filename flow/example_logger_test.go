package flow_test

import (
	"context"
	"log/slog"
	"os"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// The signal makes the engine replay the function, but the first line is not repeated.
func ExampleContext_Logger() {
	ctx := context.Background()
	_, db, done := exampleEngineWithDatabase()
	defer done()
	withoutTime := func(_ []string, a slog.Attr) slog.Attr {
		if a.Key == slog.TimeKey {
			return slog.Attr{}
		}
		return a
	}
	logger := slog.New(slog.NewTextHandler(os.Stdout, &slog.HandlerOptions{ReplaceAttr: withoutTime}))
	store, err := mongostore.New(db.Client(), mongostore.Config{Database: db.Name(), Logger: logger})
	exampleCheck(err)
	defer func() { exampleCheck(store.Close(ctx)) }()
	e, err := flow.New(store, flow.Options{})
	exampleCheck(err)

	order := flow.Register(e, "order", func(c *flow.Context, cents int) (string, error) {
		c.Logger().Info("ordered", "cents", cents)
		parcel, err := flow.WaitForSignal[string](c, "shipped", 0)
		c.Logger().Info("shipped", "parcel", parcel)
		return parcel, err
	})
	_, err = order.Start(ctx, "order-1", 1200)
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	exampleCheck(e.Signal(ctx, "order-1", "shipped", "parcel-7", ""))
	_, err = e.Drain(ctx)
	exampleCheck(err)
	// Output:
	// level=INFO msg=ordered run=order-1 cents=1200
	// level=INFO msg=shipped run=order-1 parcel=parcel-7
}
