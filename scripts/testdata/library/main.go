// Library commits an execution with one event, and loads it. Its arguments are a server's URI and a database.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
)

type order struct {
	mongostore.Header
	Total int `json:"total"`
}

func main() {
	ctx := context.Background()
	client, err := mongo.Connect(options.Client().ApplyURI(os.Args[1]))
	check(err)
	store, err := mongostore.New(client, mongostore.Config{Database: os.Args[2]})
	check(err)
	check(store.Setup(ctx))

	paid := order{Header: mongostore.Header{ID: "order-1", Status: "PAID"}, Total: 42}
	_, err = store.Commit(ctx, &paid, mongostore.Changes{Emits: []mongostore.Emit{{Event: "order paid"}}})
	check(err)
	var loaded order
	check(store.Load(ctx, paid.ID, &loaded))
	fmt.Printf("%s, total %d, version %d\n", loaded.Status, loaded.Total, loaded.Version)
	check(store.Close(ctx))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
