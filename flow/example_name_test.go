package flow_test

import (
	"fmt"
	"log/slog"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

func ExampleEngine_Queue() {
	_, db, done := exampleEngineWithDatabase()
	defer done()
	store, err := mongostore.New(db.Client(), mongostore.Config{Database: db.Name(), Logger: slog.Default()})
	exampleCheck(err)

	e, err := flow.New(store, flow.Options{Queue: "billing"})
	exampleCheck(err)
	fmt.Println(e.Queue())
	// Output: billing
}
