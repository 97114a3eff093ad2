// Metrics prints the backlog gauges of a store, and then drops its database. Its arguments are a server's URI and the
// database.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/otelmongostore"
)

func main() {
	ctx := context.Background()
	client, err := mongo.Connect(options.Client().ApplyURI(os.Args[1]))
	check(err)
	store, err := mongostore.New(client, mongostore.Config{Database: os.Args[2]})
	check(err)

	reader := metric.NewManualReader()
	telemetry := otelmongostore.Telemetry{MeterProvider: metric.NewMeterProvider(metric.WithReader(reader))}
	_, err = telemetry.Watch(store)
	check(err)
	var collected metricdata.ResourceMetrics
	check(reader.Collect(ctx, &collected))
	for _, scope := range collected.ScopeMetrics {
		for _, m := range scope.Metrics {
			fmt.Println(m.Name, m.Data.(metricdata.Gauge[float64]).DataPoints[0].Value)
		}
	}
	check(client.Database(os.Args[2]).Drop(ctx))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
