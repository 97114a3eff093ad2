// Fetchmongod prints the path of a mongod for tests and demos, which it installs from conda-forge if need be.
//
//	go run ./scripts/fetchmongod
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	path, err := mongod.Fetch(ctx)
	if err != nil {
		fmt.Fprintln(os.Stderr, "fetchmongod:", err)
		os.Exit(1)
	}
	fmt.Println(path)
}
